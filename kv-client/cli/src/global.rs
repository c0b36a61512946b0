//! The global flags: connection and output.

pub(crate) mod output_alias;

use std::time::Duration;

use clap::ValueEnum;

use super::exit::Failure;
use super::password;
use super::text::Notation;
use super::tls::TlsArgs;
use super::transport::TransportArgs;
use super::values::parse_duration;
use kv_client::internals::{PasswordFile, set_password_file};
use kv_client::{Client, Config, Credentials, Error};

/// Global flags, allowed before and after the command's name.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection and output")]
pub struct Global {
    /// Servers
    #[arg(
        long_help = "Servers, each HOST:PORT, http://HOST:PORT or https://HOST:PORT; the others are \
        tried if the first one fails"
    )]
    #[arg(
        long,
        global = true,
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    #[arg(env = "ETCDCTL_ENDPOINTS", default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    /// Timeout for connecting
    #[arg(long_help = "Timeout for opening a connection")]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    #[arg(env = "ETCDCTL_DIAL_TIMEOUT", default_value = "2s")]
    pub(crate) dial_timeout: Duration,
    /// Timeout of a request
    #[arg(long_help = "Timeout of a request, including retries")]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    #[arg(env = "ETCDCTL_COMMAND_TIMEOUT", default_value = "5s")]
    pub(crate) command_timeout: Duration,
    /// User to log in as
    #[arg(long_help = "User to authenticate as; prompts for the password if it is missing")]
    #[arg(
        id = "as_user",
        long = "user",
        global = true,
        value_name = "NAME[:PASSWORD]"
    )]
    #[arg(env = "ETCDCTL_USER", hide_env_values = true)]
    pub(crate) user: Option<String>,
    /// Password of --user
    #[arg(
        id = "as_password",
        long = "password",
        global = true,
        value_name = "PASSWORD"
    )]
    #[arg(env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    #[arg(allow_hyphen_values = true)]
    pub(crate) password: Option<String>,
    /// simple, table, json, fields or protobuf
    #[arg(
        long_help = "Output format [default: simple; table for status, member list, cluster, \
        snapshot and bench]"
    )]
    #[arg(
        short = 'w',
        long,
        global = true,
        value_name = "FORMAT",
        env = "ETCDCTL_WRITE_OUT"
    )]
    #[arg(visible_short_alias = output_alias::SHORT_ALIAS, visible_alias = output_alias::LONG_ALIAS)]
    pub write_out: Option<WriteOut>,
    /// TLS settings.
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Print keys, values and IDs in hexadecimal
    #[arg(
        long_help = r"Print keys and values as \x6b\x31, and IDs in hexadecimal, where etcdctl does"
    )]
    #[arg(long, global = true, hide_short_help = true, env = "ETCDCTL_HEX")]
    pub(crate) hex: bool,
    /// Log connections to standard error
    #[arg(long_help = "Log connections and their frames to standard error")]
    #[arg(long, global = true, hide_short_help = true, env = "ETCDCTL_DEBUG")]
    pub(crate) debug: bool,
    #[command(flatten)]
    pub(crate) transport: TransportArgs,
    /// Whether the password was read from `--password-file`, which any other password overrides.
    #[arg(skip)]
    pub(crate) is_password_from_file: bool,
}

impl Global {
    /// The configuration of the client. As in etcdctl, a token replaces the user.
    pub(crate) fn config(&self) -> Config {
        Config {
            dial_timeout: self.dial_timeout,
            request_timeout: self.command_timeout,
            credentials: self.credentials().filter(|_| !self.transport.has_token()),
            tls: self.tls.config(),
            ..Config::new(&self.endpoints)
        }
    }

    fn credentials(&self) -> Option<Credentials> {
        let user = self.user.as_ref()?;
        Some(Credentials::new(user, self.password.as_deref()))
    }

    /// Like [`Global::connect`], for a client that only reads the state of the cluster. It can log
    /// in without a leader.
    pub(crate) fn connect_for_diagnosis(&self, config: Config) -> Result<Client, Error> {
        self.connect(Config {
            is_for_diagnosis: true,
            ..config
        })
    }

    /// A client with this configuration and the transport flags. It reads `--password-file` again
    /// whenever its password is rejected.
    pub(crate) fn connect(&self, config: Config) -> Result<Client, Error> {
        // `migrate` also connects with the credentials of its source, to which the password file
        // does not apply.
        let is_same_user = config.credentials == self.credentials();
        let file = if is_same_user && self.is_password_from_file {
            self.transport.password_file.as_deref()
        } else {
            None
        };

        let client = Client::new(self.transport.apply_to(config))?;
        set_password_file(&client, file.map(PasswordFile::new));
        Ok(client)
    }

    /// Whether keys, values and IDs are printed as text or in hexadecimal.
    pub(crate) fn notation(&self) -> Notation {
        if self.hex {
            Notation::Hex
        } else {
            Notation::Text
        }
    }

    /// Completes the flags: resolves the endpoints, and obtains a missing password.
    pub(crate) async fn resolve(&mut self) -> Result<(), Failure> {
        self.endpoints = self.transport.resolve_endpoints(&self.endpoints).await?;
        self.resolve_password()
    }

    /// Reads the password file or prompts for the password, if there is a user without one.
    /// `--user NAME:PASSWORD` includes it, and a token makes it unnecessary.
    fn resolve_password(&mut self) -> Result<(), Failure> {
        if let Some(user) = &self.user
            && self.password.is_none()
            && !user.contains(':')
            && !self.transport.has_token()
        {
            self.password = Some(match &self.transport.password_file {
                Some(file) => password::read_file(file)?,
                None => password::prompt_for_login(&format!("Password of {user}: "))?,
            });
            self.is_password_from_file = self.transport.password_file.is_some();
        }
        Ok(())
    }
}

/// Output formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WriteOut {
    /// Lines, as in etcdctl
    Simple,
    /// A table with headings
    Table,
    /// One line of JSON, as in etcdctl
    Json,
    /// One line per field
    Fields,
    /// The binary protobuf message
    Protobuf,
}
