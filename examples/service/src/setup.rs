//! Prepares a store in which each service has a user of its own, who can reach only its keys.
//!
//! The setup is safe to repeat, and keeps existing data. Its last step enables authentication, so a
//! service that can log in knows that everything is prepared.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use kv_client::proto::authpb::{Permission, permission::Type};
use kv_client::proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use kv_client::{Client, Config, Credentials, Error, prefix_end};
use kv_process::private;

use crate::{Args, new_secret, read_password, retry};

/// The longest that the store may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// A node hashes one password at a time, with a low priority. On a busy machine, the usual timeout
/// would end requests that are about to succeed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// What a service may do.
#[derive(Debug)]
pub struct Rights {
    /// The name of the service, and of its user and role.
    pub service: &'static str,
    /// The prefixes of the keys that it may only read.
    pub reads: &'static [&'static str],
    /// The prefixes of the keys that it may read and write.
    pub writes: &'static [&'static str],
    /// Its paths at the balancer. They are reserved, so that no other service gets their requests.
    pub paths: &'static [&'static str],
}

/// A setup in progress.
#[derive(Debug)]
pub struct Setup {
    /// A client with the rights of `root`, for the steps of the application.
    pub store: Client,
    secrets: PathBuf,
    services: &'static [Rights],
    is_auth_enabled: bool,
}

impl Setup {
    /// Writes the missing passwords into the folder `--secrets`, and waits for the store.
    ///
    /// # Errors
    /// If a password cannot be read or written, or the store does not answer.
    pub async fn begin(args: &Args, services: &'static [Rights]) -> anyhow::Result<Setup> {
        let secrets = Setup::secrets_folder(args)?.to_owned();
        // The services and the balancer cannot start without their files.
        Setup::write_passwords(&secrets, services)?;

        let root = Credentials {
            name: "root".to_owned(),
            password: Setup::password(&secrets, "root")?,
        };
        let config = Config {
            credentials: Some(root),
            request_timeout: REQUEST_TIMEOUT,
            ..Config::new(&args.store)
        };
        let store = Client::new(config).context("--store")?;

        let status = retry("reach the store", || store.auth_status());
        let status = tokio::time::timeout(STARTUP_TIMEOUT, status).await;
        Ok(Setup {
            is_auth_enabled: status.context("the store did not answer")?.enabled,
            store,
            secrets,
            services,
        })
    }

    /// The folder `--secrets`.
    ///
    /// # Errors
    /// If the flag is missing.
    pub fn secrets_folder(args: &Args) -> anyhow::Result<&Path> {
        let missing = "--secrets is missing: specify a folder for the passwords of the services";
        args.secrets.as_deref().context(missing)
    }

    /// Creates the passwords of the services, the balancer and `root`, unless they exist.
    ///
    /// # Errors
    /// As [`Setup::password`].
    pub fn write_passwords(secrets: &Path, services: &'static [Rights]) -> anyhow::Result<()> {
        user_names(services).try_for_each(|name| Setup::password(secrets, name).map(drop))
    }

    /// The password of a user, from its file. The first call creates it.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn password(secrets: &Path, name: &str) -> anyhow::Result<String> {
        let mut file = secrets.join(name);
        if file.is_dir() {
            // In containers, this is a volume that only this service can read.
            file.push(name);
        }

        match read_password(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // A file that cannot be read is not replaced: it may have the only copy of a password.
            result => return result.with_context(|| format!("cannot read {}", file.display())),
        }

        // The write is atomic and durable, because a service with half a password is locked out.
        let password = new_secret();
        private::create_dir(secrets)
            .and_then(|()| private::replace(&file, password.as_bytes()))
            .with_context(|| format!("cannot write {}", file.display()))?;
        Ok(password)
    }

    /// Reserves the paths, grants the missing rights, adds the users, and enables authentication.
    ///
    /// # Errors
    /// Those of the store. Run the setup again.
    pub async fn finish(self) -> anyhow::Result<()> {
        self.reserve_paths().await?;

        for rights in self.services {
            // Instances announce their addresses to the balancers below this prefix.
            let announcements = format!("services/{}/", rights.service);
            let writes = [rights.writes, &[announcements.as_str()]].concat();
            self.add_role(rights.service, rights.reads, &writes).await?;
        }
        self.add_role("balancer", &["services/"], &[]).await?;

        if self.is_auth_enabled {
            return Ok(());
        }
        for name in user_names(self.services) {
            self.add_user(name).await?;
        }
        self.store.auth_enable().await?;
        Ok(())
    }

    /// Only `root` can write `services/NAME`: the rights of a service begin at `services/NAME/`.
    /// One transaction keeps a path such as `/` from briefly covering those of other services.
    async fn reserve_paths(&self) -> Result<i64, Error> {
        let mut transaction = self.store.transaction();
        for Rights { service, paths, .. } in self.services {
            let reservation = serde_json::json!({ "path": paths });
            transaction = transaction.put(format!("services/{service}"), reservation.to_string());
        }
        transaction.commit().await
    }

    /// Adds a role, or completes one that an earlier release has added.
    async fn add_role(&self, name: &str, reads: &[&str], writes: &[&str]) -> Result<(), Error> {
        let role = AuthRoleAddRequest {
            name: name.to_owned(),
        };
        ignore_already_exists(self.store.role_add(role).await)?;

        let role = AuthRoleGetRequest {
            role: name.to_owned(),
        };
        let granted = self.store.role_get(role).await?.perm;
        for (prefixes, kind) in [(reads, Type::Read), (writes, Type::Readwrite)] {
            for prefix in prefixes {
                let permission = Permission {
                    perm_type: kind.into(),
                    range_end: prefix_end(prefix.as_bytes()),
                    key: (*prefix).to_owned().into(),
                };
                if !granted.contains(&permission) {
                    self.store.role_grant_permission(name, permission).await?;
                }
            }
        }
        Ok(())
    }

    /// Adds a user with the role of the same name.
    async fn add_user(&self, name: &str) -> anyhow::Result<()> {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            password: Setup::password(&self.secrets, name)?,
            ..AuthUserAddRequest::default()
        };
        ignore_already_exists(self.store.user_add(user).await)?;

        let grant = AuthUserGrantRoleRequest {
            user: name.to_owned(),
            role: name.to_owned(),
        };
        self.store.user_grant_role(grant).await?;
        Ok(())
    }
}

fn user_names(services: &'static [Rights]) -> impl Iterator<Item = &'static str> {
    let services = services.iter().map(|rights| rights.service);
    services.chain(["balancer", "root"])
}

/// Treats an existing user or role as success: an earlier, interrupted run has added it.
fn ignore_already_exists<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(Error::Rejected { message, .. }) if message.contains("already exists") => Ok(()),
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_file_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("root");
        // This is "s3" and a line break in UTF-16, with a byte order mark.
        std::fs::write(&file, b"\xff\xfes\x003\0\r\0\n\0").unwrap();
        assert_eq!(Setup::password(dir.path(), "root").unwrap(), "s3");

        // A file that is not valid UTF-8 causes an error, and keeps its contents.
        std::fs::write(&file, b"canary\xe9").unwrap();
        let message = format!("{:#}", Setup::password(dir.path(), "root").unwrap_err());
        assert!(
            message.ends_with("/root: line 1 is not UTF-8: save the text as UTF-8"),
            "{message}"
        );
        assert_eq!(std::fs::read(&file).unwrap(), b"canary\xe9");
    }
}
