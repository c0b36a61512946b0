//! The flags of the archive, of a standby, and of encryption.
//!
//! The archive and a standby are both called *copies*. `Recipients` and `Identities` are age's
//! public and private keys.

use std::{path::PathBuf, time::Duration};

use kv_archive::{Archive, ArchiveError, Identities, Recipients};
use kv_client::{
    Client, Credentials,
    internals::{PasswordFile, read_password, set_password_file},
};
use kv_process::duration::with_days as parse_duration_with_days;

use super::ConfigError;
use crate::node::change_stream::{ArchiveAndStandbyOptions, Upstream};

/// With a shorter retention, full backups would follow each other without a pause.
const RETENTION_MIN: Duration = Duration::from_secs(10);

// No doc comment: clap would make it the description of the command.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CopyFlags {
    /// Where the leader uploads every change, and periodic full backups: s3://BUCKET/PATH, gs://…,
    /// az://… or file:///PATH; the same on all members. `none` makes a cluster stop archiving
    #[arg(long, env = "QUORATE_ARCHIVE", value_name = "URL")]
    archive: Option<String>,
    /// How far back the archive can restore
    #[arg(long, env = "QUORATE_ARCHIVE_RETENTION", value_name = "DURATION", default_value = "7d", value_parser = parse_retention)]
    archive_retention: Duration,
    /// Encrypt the archive and scheduled backups to these age public keys. `none` makes a cluster
    /// stop encrypting them
    #[arg(
        long,
        env = "QUORATE_ENCRYPT_TO",
        hide_env_values = true,
        value_name = "KEY,…",
        value_delimiter = ','
    )]
    encrypt_to: Vec<String>,
    /// Make a new cluster a standby, which follows these client URLs of another cluster, or this
    /// archive; the same on all members
    #[arg(
        long,
        env = "QUORATE_STANDBY_OF",
        value_name = "URL,…",
        value_delimiter = ','
    )]
    standby_of: Vec<String>,
    /// A user with the root role in the cluster that is followed
    #[arg(
        long,
        env = "QUORATE_STANDBY_USER",
        hide_env_values = true,
        value_name = "NAME:PASSWORD"
    )]
    standby_user: Option<String>,
    /// File with the password of --standby-user, which is then only a name
    #[arg(long, env = "QUORATE_STANDBY_PASSWORD_FILE", value_name = "FILE")]
    standby_password_file: Option<PathBuf>,
    /// CA certificates of the cluster that is followed [default: the system's]
    #[arg(long, env = "QUORATE_STANDBY_CACERT", value_name = "FILE")]
    standby_cacert: Option<PathBuf>,
    /// Client certificate for the cluster that is followed
    #[arg(
        long,
        env = "QUORATE_STANDBY_CERT",
        value_name = "FILE",
        requires = "standby_key"
    )]
    standby_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(
        long,
        env = "QUORATE_STANDBY_KEY",
        value_name = "FILE",
        requires = "standby_cert"
    )]
    standby_key: Option<PathBuf>,
    /// File with the age private key for the archive that is followed
    #[arg(long, env = "QUORATE_STANDBY_IDENTITY", value_name = "FILE")]
    standby_identity: Option<PathBuf>,
}

fn parse_retention(text: &str) -> Result<Duration, &'static str> {
    let retention =
        parse_duration_with_days(text.trim()).filter(|retention| *retention >= RETENTION_MIN);
    retention.ok_or("expected a duration of at least 10s, such as 36h or 7d")
}

/// Returns a function that attributes an archive error to `flag`.
fn invalid_flag(flag: &'static str) -> impl Fn(ArchiveError) -> ConfigError {
    move |error| ConfigError::Invalid(flag, error.to_string())
}

impl CopyFlags {
    /// Checks the flags and reads their files, without contacting the archive or another cluster.
    pub(crate) fn options(&self) -> Result<ArchiveAndStandbyOptions, ConfigError> {
        // The value `none` turns archiving or encryption off for the cluster. An absent flag does
        // not.
        let is_none_keyword = |value: &String| value.trim().eq_ignore_ascii_case("none");
        let stops_encrypting = matches!(&self.encrypt_to[..], [only] if is_none_keyword(only));
        let keys: &[String] = if stops_encrypting {
            &[]
        } else {
            &self.encrypt_to
        };
        let recipients = Recipients::parse(keys.iter().map(String::as_str))
            .map_err(invalid_flag("--encrypt-to"))?;
        // A shell expands "$ONE,$OTHER" to a lone comma if neither variable is set.
        if recipients.is_empty() && self.encrypt_to.len() > 1 {
            return Err(ConfigError::Invalid(
                "--encrypt-to",
                "the list has commas, but no key".to_owned(),
            ));
        }

        let stops_archiving = self.archive.as_ref().is_some_and(is_none_keyword);
        let url = self
            .archive
            .as_deref()
            .filter(|url| !url.trim().is_empty() && !stops_archiving);
        let archive = url
            .map(Archive::open)
            .transpose()
            .map_err(invalid_flag("--archive"))?;

        Ok(ArchiveAndStandbyOptions {
            archive: archive.map(|archive| archive.encrypting(recipients.clone())),
            retention: self.archive_retention,
            recipients,
            upstream: self.standby_upstream()?,
            stops_archiving,
            stops_encrypting,
            ..ArchiveAndStandbyOptions::default()
        })
    }

    /// The login for the cluster that is followed; `None` without `--standby-user`. That flag is
    /// `NAME:PASSWORD`, or only the name if the password is in a file.
    fn standby_credentials(&self) -> Result<Option<Credentials>, ConfigError> {
        let user = self.standby_user.as_deref().filter(|user| !user.is_empty());
        let Some(file) = &self.standby_password_file else {
            let separate_password = None;
            return Ok(user.map(|user| Credentials::new(user, separate_password)));
        };

        let reason = match (user, read_password(file)) {
            (_, Err(error)) => format!("{} cannot be read: {error}", file.display()),
            (_, Ok(password)) if password.is_empty() => format!("{} is empty", file.display()),
            (Some(user), Ok(password)) if !user.contains(':') => {
                return Ok(Some(Credentials::new(user, Some(&password))));
            }
            _ => "it needs --standby-user with only a name".to_owned(),
        };
        Err(ConfigError::Invalid("--standby-password-file", reason))
    }

    /// The cluster or the archive that `--standby-of` names.
    fn standby_upstream(&self) -> Result<Option<Upstream>, ConfigError> {
        let urls: Vec<&str> = self
            .standby_of
            .iter()
            .map(|url| url.trim())
            .filter(|url| !url.is_empty())
            .collect();

        let invalid = |reason: String| ConfigError::Invalid("--standby-of", reason);
        match urls[..] {
            [] => Ok(None),
            [url] if kv_archive::is_archive_url(url) => {
                let identities = self
                    .standby_identity
                    .as_deref()
                    .map(Identities::load)
                    .transpose();
                let identities = identities
                    .map_err(invalid_flag("--standby-identity"))?
                    .unwrap_or_default();
                let archive = Archive::open(url).map_err(invalid_flag("--standby-of"))?;
                Ok(Some(Upstream::Archive(archive.decrypting(identities))))
            }
            _ if urls.iter().any(|url| kv_archive::is_archive_url(url)) => {
                Err(invalid("an archive must be the only URL".to_owned()))
            }
            _ => {
                let mut config = kv_client::Config::new(urls);
                config.credentials = self.standby_credentials()?;
                config.tls.ca.clone_from(&self.standby_cacert);
                config.tls.cert = self.standby_cert.clone();
                config.tls.key = self.standby_key.clone();
                config.request_timeout = Upstream::REQUEST_TIMEOUT;

                if config.has_unused_certificates() {
                    return Err(invalid(
                        "--standby-cacert and --standby-cert would have no effect, because the \
                         URLs begin with http://: use https://, or omit them"
                            .to_owned(),
                    ));
                }

                let endpoints = config.endpoints.clone();
                let client = Client::new(config).map_err(|error| invalid(error.to_string()))?;
                // The client reads the file again whenever its password is rejected.
                set_password_file(
                    &client,
                    self.standby_password_file.as_deref().map(PasswordFile::new),
                );
                Ok(Some(Upstream::Cluster(client, endpoints)))
            }
        }
    }
}
