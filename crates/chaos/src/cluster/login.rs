//! The user as which all clients of a run connect to a cluster with authentication.

use std::sync::OnceLock;

use kv_client::internals::{PasswordFile, password_file, read_password, set_password_file};
use kv_client::{Client, Config, Credentials, LoginArgs};

static LOGIN: OnceLock<Login> = OnceLock::new();

struct Login {
    initial: Credentials,
    /// The file that the password has come from. It can be rotated during a long run.
    file: Option<PasswordFile>,
}

impl Login {
    /// `None` if the flags name no user.
    fn from_flags(flags: &LoginArgs) -> anyhow::Result<Option<Login>> {
        let file = password_file(flags);
        Ok(flags.credentials()?.map(|initial| Login { initial, file }))
    }

    /// The credentials with the password that is in the file now. A run creates clients all the
    /// time, and each would otherwise begin with a failed login, which nodes answer with a delay.
    fn current(&self) -> Credentials {
        // A pipe cannot be read again.
        let regular_file = self.file.as_ref().filter(|file| file.path.is_file());
        let password = regular_file.and_then(|file| read_password(&file.path).ok());

        let mut credentials = self.initial.clone();
        if let Some(password) = password.filter(|password| !password.is_empty()) {
            credentials.password = password;
        }
        credentials
    }
}

/// Sets the user of all clients that are created from now on. Does nothing if the flags name none,
/// or if one is already set.
pub(crate) fn set_login(flags: &LoginArgs) -> anyhow::Result<()> {
    if let Some(login) = Login::from_flags(flags)? {
        LOGIN.get_or_init(|| login);
    }
    Ok(())
}

/// The credentials of the user from [`set_login`], if any.
pub(super) fn credentials() -> Option<Credentials> {
    LOGIN.get().map(Login::current)
}

/// Creates a client that reads the password file again whenever its password is rejected.
pub(crate) fn connect(config: Config) -> anyhow::Result<Client> {
    let client = Client::new(config)?;
    set_password_file(&client, LOGIN.get().and_then(|login| login.file.clone()));
    Ok(client)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn new_clients_get_the_rotated_password() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        let login = Login {
            initial: Credentials::new("root", Some("first")),
            file: Some(PasswordFile::new(&path)),
        };
        assert_eq!(login.current().password, "first");

        fs::write(&path, "second\n").unwrap();
        assert_eq!(login.current(), Credentials::new("root", Some("second")));
    }
}
