//! The flags of `quorate announce`, and the announcement that follows from them.

use std::ffi::OsString;
use std::net::IpAddr;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches};
use kv_client::Announcement;
use kv_proto::mvccpb::KeyValue;

use crate::commands::probe::{ProbeArgs, parse_duration};
use crate::services::{self, ParsedAnnouncement};
use crate::upstream::seed::Seed;

/// Arguments of `quorate announce`.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// The name of the service
    #[arg(value_name = "NAME", value_parser = parse_service_name)]
    service: String,
    /// Where balancers reach this instance, such as http://10.0.0.7:8000
    #[arg(long, value_name = "URL")]
    #[allow(rustdoc::bare_urls)] // This text is for a terminal.
    address: String,
    /// The paths under which clients reach the service, such as / or /admin; without one, it is not
    /// public
    #[arg(long = "path", value_name = "PATH", value_delimiter = ',')]
    paths: Vec<String>,
    /// The path of the health check, which must have a status of 2xx [default: /readyz or /health,
    /// if it has one]
    #[arg(long, value_name = "PATH")]
    health: Option<String>,
    /// The protocol of the instance; gRPC is checked with its health service [default: http]
    #[arg(long, value_parser = ["http", "http2", "grpc"])]
    protocol: Option<String>,
    /// The display name of this instance [default: this machine's name and the port]
    #[arg(long, value_name = "INSTANCE")]
    name: Option<String>,
    /// How long balancers wait for a response [default: their --response-timeout]
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// How long a response may pause after it has begun; event streams may pause for any time
    /// [default: --timeout or the balancers' --response-timeout, whichever is longer]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    idle_timeout: Option<Duration>,
    /// How long requests can take to finish before the command is asked to stop
    // With the default, some of the 10 s that Docker grants a container are left for the command.
    #[arg(long, value_name = "TIME", default_value = "8s", value_parser = parse_duration)]
    pub(super) drain_timeout: Duration,
    /// The command that runs the instance, with its arguments
    #[arg(last = true)]
    pub(super) command: Vec<OsString>,
    #[command(flatten)]
    explicit: ExplicitFlags,
    #[command(flatten)]
    pub(super) probe: ProbeArgs,
}

/// Which flags of [`ProbeArgs`] the user has given. Parsing those removes their values from the
/// matches, so this field must precede them.
#[derive(Debug, Clone, Copy)]
struct ExplicitFlags {
    has_check_timeout: bool,
}

impl clap::Args for ExplicitFlags {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for ExplicitFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let source = matches.value_source("check_timeout");
        Ok(ExplicitFlags {
            has_check_timeout: source != Some(ValueSource::DefaultValue),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn parse_service_name(text: &str) -> Result<String, &'static str> {
    // Strip the spaces and quotes that scripts leave around a value.
    let name = kv_process::settings::trim_and_unquote(text);
    if !services::is_service_name(name) {
        return Err("use letters, digits, '-', '.' and '_'");
    }
    Ok(name.to_owned())
}

/// Why the flags do not describe an instance.
#[derive(Debug, thiserror::Error)]
pub enum Invalid {
    /// Balancers would ignore the announcement, or a part of it.
    #[error("cannot announce this: {0}")]
    Announcement(String),
    /// The address stands for all interfaces, as `0.0.0.0` does. The second field is the name of
    /// this machine.
    #[error(
        "--address {0} is where a server listens, not where others reach it: use a name or an address of this machine, \
         such as http://{1}:{port}, or http://127.0.0.1:{port} if the balancer runs here",
        port = .0.port
    )]
    Unspecified(Seed, String),
    /// The address is only a number, which resolvers would read as an IP address.
    #[error("--address {0} has no host: use a URL such as http://127.0.0.1:{0}")]
    OnlyPort(String),
    /// A certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] kv_tls::TlsError),
}

impl Args {
    /// Builds the announcement of an instance on `host`. Also returns the address and the instance
    /// that balancers parse from it.
    pub(super) fn build_announcement(
        &self,
        host: &str,
    ) -> Result<(Announcement, Seed, ParsedAnnouncement), Invalid> {
        let instance = kv_client::Instance {
            address: self.address.clone(),
            host: host.to_owned(),
            paths: self.paths.clone(),
            timeout: self.timeout.clone(),
        };
        let mut announcement = Announcement::new(&self.service, instance);
        if let Some(path) = &self.health {
            announcement = announcement.health(path);
        }
        if let Some(protocol) = &self.protocol {
            announcement = announcement.protocol(protocol);
        }
        if self.explicit.has_check_timeout {
            announcement = announcement.check_timeout(self.probe.check_timeout);
        }
        if let Some(timeout) = self.idle_timeout {
            announcement = announcement.idle_timeout(timeout);
        }

        // The address is parsed first, because the default name needs its port.
        let (endpoint, _) = parse_announcement(&announcement)?;
        if endpoint
            .host
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_unspecified())
        {
            return Err(Invalid::Unspecified(endpoint, host.to_owned()));
        }
        if endpoint.host.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(Invalid::OnlyPort(endpoint.host));
        }

        // The host alone would not tell instances on one machine apart.
        let name = self.name.clone().filter(|name| !name.is_empty());
        let name = name.unwrap_or_else(|| format!("{host}:{}", endpoint.port));
        let announcement = announcement.name(name);
        let (endpoint, instance) = parse_announcement(&announcement)?;
        Ok((announcement, endpoint, instance))
    }
}

/// Reads an announcement as a balancer does, except that a field without effect is an error.
fn parse_announcement(announcement: &Announcement) -> Result<(Seed, ParsedAnnouncement), Invalid> {
    let kv = KeyValue {
        key: announcement.key().to_owned().into(),
        value: announcement.value(),
        ..KeyValue::default()
    };
    let instance = services::parse_announcement(&kv)
        .map_err(|error| Invalid::Announcement(error.to_string()))?;
    if !instance.warnings.is_empty() {
        return Err(Invalid::Announcement(instance.warnings.join("; ")));
    }

    let endpoint = instance
        .seed
        .clone()
        .expect("only reservations have no address");
    Ok((endpoint, instance))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches};

    use super::*;

    fn announcement_json(line: &str) -> Result<String, String> {
        let command = Args::augment_args(clap::Command::new("announce").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split(' '));
        let args = Args::from_arg_matches(&matches.map_err(|error| error.to_string())?).unwrap();
        let (announcement, ..) = args
            .build_announcement("box")
            .map_err(|error| error.to_string())?;
        Ok(String::from_utf8(announcement.value().into()).unwrap())
    }

    #[test]
    fn flags_become_fields() {
        assert_eq!(
            announcement_json("web --address http://a:1 --name= -- serve --path /other").unwrap(),
            r#"{"address":"http://a:1","host":"box","name":"box:1"}"#
        );
        assert_eq!(
            announcement_json(
                "web --address a --path /a,/b --path /c --timeout 5s --name w1 --health /up --protocol http2"
            )
            .unwrap(),
            r#"{"address":"a","host":"box","path":["/a","/b","/c"],"timeout":"5s","name":"w1","health":"/up","protocol":"http2"}"#
        );
    }

    #[test]
    fn invalid_flags_are_rejected_with_their_cause() {
        for (line, cause) in [
            ("a/b --address a:1", "use letters"),
            ("web --address a:1/app", "more than a host and a port"),
            ("web --address 8000", "such as http://127.0.0.1:8000"),
            ("web --address a:0", "not a port"),
            (
                "web --address http://0.0.0.0:8000",
                "such as http://box:8000",
            ),
            ("web --address [::]:8000", "where a server listens"),
            ("web --address a:1 --path admin", "not a valid path"),
            ("web --address a:1 --timeout 5", "not a valid timeout"),
            ("web --address a:1 --health up", "health"),
            ("web --address a:1 --health /up --protocol grpc", "health"),
            ("web --address a:1 --name a\nb", "name"),
        ] {
            let error = announcement_json(line).unwrap_err();
            assert!(error.contains(cause), "{line}: {error}");
        }
    }
}
