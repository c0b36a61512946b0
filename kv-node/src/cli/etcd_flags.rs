//! Flags that are accepted only for compatibility with etcd. They exist so that a script that starts etcd can start a node instead.
//!
//! A flag is accepted, with a warning in the log, if clients and operators do not rely on its effect. Otherwise it
//! is rejected, and the error says why, or what to do instead. A value that matches what a node does anyway is
//! always accepted.

use clap::{Arg, ArgMatches, Command, error::Error};

use super::error::ConfigError;

/// What happens if a flag has a value that is not in [`Flag::fine`].
#[derive(Clone, Copy, Debug)]
enum Unsupported {
    /// It is accepted. The text says why it has no effect.
    NoEffect(&'static str),
    /// It is rejected. The text says why, or what to do instead.
    Refused(&'static str),
}

/// An etcd flag.
#[derive(Debug)]
struct Flag {
    name: &'static str,
    /// Whether it can be given without a value, which means `true`.
    is_switch: bool,
    /// Values that match what a node does anyway.
    fine: &'static [&'static str],
    otherwise: Unsupported,
}

const fn flag(name: &'static str, fine: &'static [&'static str], otherwise: Unsupported) -> Flag {
    let is_switch = false;
    Flag {
        name,
        is_switch,
        fine,
        otherwise,
    }
}

/// A flag that is on or off.
const fn switch(name: &'static str, fine: &'static [&'static str], otherwise: Unsupported) -> Flag {
    let is_switch = true;
    Flag {
        name,
        is_switch,
        fine,
        otherwise,
    }
}

const OFF: &[&str] = &["false"];
const ON: &[&str] = &["true"];
const ENGINE: Unsupported = Unsupported::NoEffect("the store has no such setting");
const KEEPALIVE: Unsupported = Unsupported::NoEffect("idle connections are probed every 10 s");
const DISCOVERY: Unsupported = Unsupported::Refused("use --join NAME and --bootstrap-expect N instead");
const V2: Unsupported = Unsupported::Refused("there is no v2 API");
const V2_PROXY: Unsupported = Unsupported::NoEffect("there is no v2 proxy");
const TO_STDERR: Unsupported = Unsupported::NoEffect("a node logs to standard error");
const TRACING: Unsupported =
    Unsupported::NoEffect("traces are exported if OTEL_EXPORTER_OTLP_ENDPOINT is set");
const DURATIONS: Unsupported = Unsupported::NoEffect("/metrics shows durations");
const HASHES: Unsupported = Unsupported::NoEffect("--corrupt-check-time compares the data of all members");
const PEER_CONNECTIONS: Unsupported =
    Unsupported::NoEffect("members notice broken connections by their heartbeats");
const CLIENT_FILES: Unsupported =
    Unsupported::NoEffect("connections to other members use --peer-cert-file and --peer-key-file");
const ONLY_DISCOVERY: Unsupported = Unsupported::NoEffect("there is no discovery service");
const WHOLE_LOG: Unsupported =
    Unsupported::NoEffect("the log keeps what a slow member needs, if there is space");

/// All flags of etcd 3.5 and 3.6 that are not in [`crate::cli::Args`].
const FLAGS: &[Flag] = &[
    flag(
        "wal-dir",
        &[""],
        Unsupported::Refused("the log is in the wal subdirectory of --data-dir: mount a disk there"),
    ),
    switch(
        "initial-election-tick-advance",
        ON,
        Unsupported::NoEffect("elections always start as soon as possible"),
    ),
    flag(
        "max-snapshots",
        &[],
        Unsupported::NoEffect("snapshots are not files"),
    ),
    flag(
        "max-wals",
        &[],
        Unsupported::NoEffect("the log is limited by --snapshot-count and to 256 MiB"),
    ),
    flag("backend-bbolt-freelist-type", &[], ENGINE),
    flag("backend-batch-interval", &[], ENGINE),
    flag("backend-batch-limit", &[], ENGINE),
    flag("grpc-keepalive-min-time", &[], KEEPALIVE),
    flag("grpc-keepalive-interval", &[], KEEPALIVE),
    flag("grpc-keepalive-timeout", &[], KEEPALIVE),
    switch(
        "socket-reuse-port",
        OFF,
        Unsupported::Refused("nodes cannot share a port"),
    ),
    switch(
        "socket-reuse-address",
        ON,
        Unsupported::NoEffect("this is always enabled"),
    ),
    flag("discovery", &[""], DISCOVERY),
    flag("discovery-fallback", &["proxy", "exit"], DISCOVERY),
    flag("discovery-proxy", &[""], DISCOVERY),
    switch(
        "strict-reconfig-check",
        ON,
        Unsupported::NoEffect("changes that would break the quorum are always rejected"),
    ),
    switch(
        "pre-vote",
        ON,
        Unsupported::Refused("elections always begin with a pre-vote"),
    ),
    switch("enable-v2", OFF, V2),
    flag(
        "v2-deprecation",
        &[],
        Unsupported::NoEffect("there is no v2 store"),
    ),
    switch(
        "enable-pprof",
        OFF,
        Unsupported::NoEffect("there is no profiling endpoint"),
    ),
    flag("logger", &["zap"], TO_STDERR),
    flag("log-outputs", &["default", "stderr"], TO_STDERR),
    switch("enable-log-rotation", OFF, TO_STDERR),
    flag("log-rotation-config-json", &[], TO_STDERR),
    switch("experimental-enable-distributed-tracing", OFF, TRACING),
    flag("experimental-distributed-tracing-address", &[], TRACING),
    flag("experimental-distributed-tracing-service-name", &[], TRACING),
    flag("experimental-distributed-tracing-instance-id", &[], TRACING),
    flag("proxy", &["off"], V2),
    flag("proxy-failure-wait", &[], V2_PROXY),
    flag("proxy-refresh-interval", &[], V2_PROXY),
    flag("proxy-dial-timeout", &[], V2_PROXY),
    flag("proxy-write-timeout", &[], V2_PROXY),
    flag("proxy-read-timeout", &[], V2_PROXY),
    flag("experimental-enable-v2v3", &[""], V2),
    switch(
        "experimental-enable-lease-checkpoint",
        ON,
        Unsupported::NoEffect("a new leader restarts all leases with their full TTL"),
    ),
    flag("experimental-compaction-batch-limit", &[], ENGINE),
    switch(
        "experimental-peer-skip-client-san-verification",
        ON,
        Unsupported::NoEffect("this is always enabled"),
    ),
    flag("experimental-warning-apply-duration", &[], DURATIONS),
    flag("experimental-warning-unary-request-duration", &[], DURATIONS),
    flag("warning-apply-duration", &[], DURATIONS),
    flag("warning-unary-request-duration", &[], DURATIONS),
    switch("experimental-compact-hash-check-enabled", OFF, HASHES),
    flag("experimental-compact-hash-check-time", &[], HASHES),
    switch("compact-hash-check-enabled", OFF, HASHES),
    flag("compact-hash-check-time", &[], HASHES),
    flag("experimental-snapshot-catchup-entries", &[], WHOLE_LOG),
    flag("snapshot-catchup-entries", &[], WHOLE_LOG),
    flag("compaction-batch-limit", &[], ENGINE),
    flag("compaction-sleep-interval", &[], ENGINE),
    flag("experimental-compaction-sleep-interval", &[], ENGINE),
    switch("experimental-memory-mlock", OFF, ENGINE),
    switch("memory-mlock", OFF, ENGINE),
    switch("enable-distributed-tracing", OFF, TRACING),
    flag("distributed-tracing-address", &[], TRACING),
    flag("distributed-tracing-service-name", &[], TRACING),
    flag("distributed-tracing-instance-id", &[], TRACING),
    flag("distributed-tracing-sampling-rate", &[], TRACING),
    flag("experimental-distributed-tracing-sampling-rate", &[], TRACING),
    flag(
        "feature-gates",
        &[""],
        Unsupported::NoEffect("these features are always enabled, or not needed"),
    ),
    flag(
        "max-concurrent-streams",
        &[],
        Unsupported::NoEffect("clients share the available streams"),
    ),
    flag("log-format", &["json"], TO_STDERR),
    flag(
        "downgrade-check-time",
        &[],
        Unsupported::NoEffect("there is no older version to downgrade to"),
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        &[],
        Unsupported::NoEffect("disk space is freed while the node runs"),
    ),
    flag(
        "experimental-wait-cluster-ready-timeout",
        &[],
        Unsupported::NoEffect("clients get an error at once until the node is ready"),
    ),
    switch(
        "experimental-enable-lease-checkpoint-persist",
        ON,
        Unsupported::NoEffect("a new leader restarts all leases with their full TTL"),
    ),
    switch(
        "experimental-stop-grpc-service-on-defrag",
        OFF,
        Unsupported::NoEffect("a defragmentation does not block other requests"),
    ),
    switch(
        "peer-skip-client-san-verification",
        ON,
        Unsupported::NoEffect("this is always enabled"),
    ),
    flag(
        "experimental-downgrade-check-time",
        &[],
        Unsupported::NoEffect("there is no older version to downgrade to"),
    ),
    switch(
        "enable-grpc-gateway",
        ON,
        Unsupported::NoEffect("the JSON gateway is always enabled"),
    ),
    switch("disable-log-sampling", ON, TO_STDERR),
    flag("raft-read-timeout", &[], PEER_CONNECTIONS),
    flag("raft-write-timeout", &[], PEER_CONNECTIONS),
    flag("client-cert-file", &[""], CLIENT_FILES),
    flag("client-key-file", &[""], CLIENT_FILES),
    flag("peer-client-cert-file", &[""], CLIENT_FILES),
    flag("peer-client-key-file", &[""], CLIENT_FILES),
    flag("discovery-dial-timeout", &[], ONLY_DISCOVERY),
    flag("discovery-request-timeout", &[], ONLY_DISCOVERY),
    flag("discovery-keepalive-time", &[], ONLY_DISCOVERY),
    flag("discovery-keepalive-timeout", &[], ONLY_DISCOVERY),
    switch("discovery-insecure-transport", ON, ONLY_DISCOVERY),
    switch("discovery-insecure-skip-tls-verify", OFF, ONLY_DISCOVERY),
    flag("discovery-cert", &[""], ONLY_DISCOVERY),
    flag("discovery-key", &[""], ONLY_DISCOVERY),
    flag("discovery-cacert", &[""], ONLY_DISCOVERY),
    flag("discovery-user", &[""], ONLY_DISCOVERY),
    flag("discovery-password", &[""], ONLY_DISCOVERY),
    flag("discovery-token", &[""], DISCOVERY),
    flag("discovery-endpoints", &[""], DISCOVERY),
    switch("experimental-txn-mode-write-with-shared-buffer", ON, ENGINE),
    flag(
        "experimental-bootstrap-defrag-threshold-megabytes",
        &[],
        Unsupported::NoEffect("disk space is freed while the node runs"),
    ),
    switch(
        "force-new-cluster",
        OFF,
        Unsupported::Refused("stop the node and run: quorate recover"),
    ),
    switch(
        "unsafe-no-fsync",
        OFF,
        Unsupported::Refused("writes are always synced to disk before they are acknowledged"),
    ),
];

/// The etcd flags that were given, with their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdFlags(Vec<(&'static str, String)>);

impl EtcdFlags {
    /// Logs a warning for each flag that has no effect.
    ///
    /// # Errors
    /// When a flag is not supported; the message names it and says why.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        for (name, value) in &self.0 {
            let flag = FLAGS.iter().find(|flag| flag.name == *name);
            let Some(flag) = flag.filter(|flag| !flag.fine.contains(&value.as_str())) else {
                continue;
            };
            match flag.otherwise {
                Unsupported::NoEffect(why) => tracing::warn!("--{name} {value} has no effect: {why}"),
                Unsupported::Refused(why) => {
                    let value = value.clone();
                    return Err(ConfigError::Unsupported { name, value, why });
                }
            }
        }
        Ok(())
    }
}

impl clap::Args for EtcdFlags {
    /// The flags are hidden from the help.
    fn augment_args(command: Command) -> Command {
        command.args(FLAGS.iter().map(|flag| {
            let arg = Arg::new(flag.name).long(flag.name).hide(true);
            if flag.is_switch {
                let values = arg.num_args(0..=1).require_equals(true);
                values
                    .default_missing_value("true")
                    .value_parser(["true", "false"])
            } else {
                arg.num_args(1).allow_hyphen_values(true)
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        EtcdFlags::augment_args(command)
    }
}

impl clap::FromArgMatches for EtcdFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<EtcdFlags, Error> {
        let given = FLAGS
            .iter()
            .filter_map(|flag| Some((flag.name, matches.get_one::<String>(flag.name)?.clone())));
        Ok(EtcdFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = EtcdFlags::from_arg_matches(matches)?;
        Ok(())
    }
}
