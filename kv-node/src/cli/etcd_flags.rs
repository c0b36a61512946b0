//! Flags that are accepted only for compatibility with etcd. They exist so that a script that
//! starts etcd can start a node instead.
//!
//! A flag is accepted, with a warning in the log, if clients and operators do not rely on its
//! effect. Otherwise it is rejected, and the error says why, or what to do instead. A value that
//! matches what a node does anyway is always accepted.

use clap::{Arg, ArgMatches, Command, error::Error};

use super::error::ConfigError;

/// What happens if a flag has a value that is not in [`EtcdFlag::supported_values`].
#[derive(Clone, Copy, Debug)]
enum Unsupported {
    /// The value is accepted. The text says why it has no effect.
    NoEffect(&'static str),
    /// The value is rejected. The text says why, or what to do instead.
    Refused(&'static str),
}

/// An etcd flag.
#[derive(Debug)]
struct EtcdFlag {
    name: &'static str,
    /// Whether it can be given without a value, which means `true`.
    is_switch: bool,
    /// Values that match what a node does anyway.
    supported_values: &'static [&'static str],
    on_other_value: Unsupported,
}

/// A flag that takes a value.
const fn flag(
    name: &'static str,
    supported_values: &'static [&'static str],
    on_other_value: Unsupported,
) -> EtcdFlag {
    EtcdFlag {
        name,
        is_switch: false,
        supported_values,
        on_other_value,
    }
}

/// A flag that is on or off.
const fn switch(
    name: &'static str,
    supported_values: &'static [&'static str],
    on_other_value: Unsupported,
) -> EtcdFlag {
    EtcdFlag {
        name,
        is_switch: true,
        supported_values,
        on_other_value,
    }
}

const OFF: &[&str] = &["false"];
const ON: &[&str] = &["true"];
const STORAGE_ENGINE: Unsupported = Unsupported::NoEffect("the store has no such setting");
const KEEPALIVE: Unsupported = Unsupported::NoEffect("idle connections are probed after 30 s");
const DISCOVERY: Unsupported =
    Unsupported::Refused("use --join NAME and --bootstrap-expect N instead");
const V2_REJECTED: Unsupported = Unsupported::Refused("there is no v2 API");
const V2_API: Unsupported =
    Unsupported::NoEffect("there is no v2 API, so requests to /v2/ fail: let clients use v3");
const V2_PROXY: Unsupported = Unsupported::NoEffect("there is no v2 proxy");
const TRACING: Unsupported = Unsupported::NoEffect(
    "to export traces, set OTEL_EXPORTER_OTLP_ENDPOINT to the URL of the collector",
);
const DURATION_WARNINGS: Unsupported = Unsupported::NoEffect("/metrics shows durations");
const HASH_CHECKS: Unsupported =
    Unsupported::NoEffect("--corrupt-check-time compares the data of all members");
const PEER_CONNECTIONS: Unsupported =
    Unsupported::NoEffect("members notice broken connections by their heartbeats");
const CLIENT_FILES: Unsupported =
    Unsupported::NoEffect("the JSON gateway needs no certificate, because it makes no connections");
const LEASE_CHECKPOINTS: Unsupported = Unsupported::NoEffect(
    "a new leader restarts all leases with their full TTL, so a lease does not expire while leaders change more often than that",
);
const SAN_VERIFICATION: Unsupported = Unsupported::NoEffect(
    "a member's certificate is accepted from any address; --peer-cert-allowed-hostname restricts the certificates",
);
const DISCOVERY_OPTION: Unsupported = Unsupported::NoEffect("there is no discovery service");
const CATCHUP_ENTRIES: Unsupported =
    Unsupported::NoEffect("the log keeps what a slow member needs, if there is space");

/// All flags of etcd 3.5 and 3.6 that are not in [`crate::cli::Args`].
const FLAGS: &[EtcdFlag] = &[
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
        Unsupported::NoEffect(
            "the log is limited by --snapshot-count and by the size of the store",
        ),
    ),
    flag("backend-bbolt-freelist-type", &[], STORAGE_ENGINE),
    flag("backend-batch-interval", &[], STORAGE_ENGINE),
    flag("backend-batch-limit", &[], STORAGE_ENGINE),
    flag("grpc-keepalive-min-time", &[], KEEPALIVE),
    flag("grpc-keepalive-interval", &[], KEEPALIVE),
    flag("grpc-keepalive-timeout", &[], KEEPALIVE),
    switch(
        "socket-reuse-port",
        OFF,
        Unsupported::NoEffect("a node does not start while another process listens on its port"),
    ),
    switch(
        "socket-reuse-address",
        ON,
        Unsupported::NoEffect("this is always enabled"),
    ),
    flag("discovery", &[""], DISCOVERY),
    flag("discovery-fallback", &["proxy", "exit"], DISCOVERY),
    flag("discovery-proxy", &[""], DISCOVERY_OPTION),
    switch(
        "strict-reconfig-check",
        ON,
        Unsupported::NoEffect(
            "changes that would break the quorum are still rejected: start each new member before adding the next, and remove dead members first",
        ),
    ),
    switch(
        "pre-vote",
        ON,
        Unsupported::NoEffect("elections always begin with a pre-vote"),
    ),
    // Many set-ups enable it without using it.
    switch("enable-v2", OFF, V2_API),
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
    switch("experimental-enable-distributed-tracing", OFF, TRACING),
    flag("experimental-distributed-tracing-address", &[], TRACING),
    flag(
        "experimental-distributed-tracing-service-name",
        &[],
        TRACING,
    ),
    flag("experimental-distributed-tracing-instance-id", &[], TRACING),
    flag("proxy", &["off"], V2_REJECTED),
    flag("proxy-failure-wait", &[], V2_PROXY),
    flag("proxy-refresh-interval", &[], V2_PROXY),
    flag("proxy-dial-timeout", &[], V2_PROXY),
    flag("proxy-write-timeout", &[], V2_PROXY),
    flag("proxy-read-timeout", &[], V2_PROXY),
    flag("experimental-enable-v2v3", &[""], V2_API),
    switch(
        "experimental-enable-lease-checkpoint",
        OFF,
        LEASE_CHECKPOINTS,
    ),
    flag("experimental-compaction-batch-limit", &[], STORAGE_ENGINE),
    switch(
        "experimental-peer-skip-client-san-verification",
        ON,
        SAN_VERIFICATION,
    ),
    flag(
        "experimental-warning-apply-duration",
        &[],
        DURATION_WARNINGS,
    ),
    flag(
        "experimental-warning-unary-request-duration",
        &[],
        DURATION_WARNINGS,
    ),
    flag("warning-apply-duration", &[], DURATION_WARNINGS),
    flag("warning-unary-request-duration", &[], DURATION_WARNINGS),
    switch("experimental-compact-hash-check-enabled", OFF, HASH_CHECKS),
    flag("experimental-compact-hash-check-time", &[], HASH_CHECKS),
    switch("compact-hash-check-enabled", OFF, HASH_CHECKS),
    flag("compact-hash-check-time", &[], HASH_CHECKS),
    flag(
        "experimental-snapshot-catchup-entries",
        &[],
        CATCHUP_ENTRIES,
    ),
    flag("snapshot-catchup-entries", &[], CATCHUP_ENTRIES),
    flag("compaction-batch-limit", &[], STORAGE_ENGINE),
    flag("compaction-sleep-interval", &[], STORAGE_ENGINE),
    flag(
        "experimental-compaction-sleep-interval",
        &[],
        STORAGE_ENGINE,
    ),
    switch("experimental-memory-mlock", OFF, STORAGE_ENGINE),
    switch("memory-mlock", OFF, STORAGE_ENGINE),
    switch("enable-distributed-tracing", OFF, TRACING),
    flag("distributed-tracing-address", &[], TRACING),
    flag("distributed-tracing-service-name", &[], TRACING),
    flag("distributed-tracing-instance-id", &[], TRACING),
    flag("distributed-tracing-sampling-rate", &[], TRACING),
    flag(
        "experimental-distributed-tracing-sampling-rate",
        &[],
        TRACING,
    ),
    flag(
        "feature-gates",
        &[""],
        Unsupported::NoEffect(
            "use --initial-corrupt-check and --corrupt-check-time for checks of the data; there are no lease checkpoints, so a new leader restarts all leases with their full TTL",
        ),
    ),
    flag(
        "max-concurrent-streams",
        &[],
        Unsupported::NoEffect("clients share the available streams"),
    ),
    flag(
        "downgrade-check-time",
        &[],
        Unsupported::NoEffect("the Downgrade call is always rejected"),
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        &[],
        Unsupported::NoEffect("disk space is freed while the node runs"),
    ),
    flag(
        "experimental-wait-cluster-ready-timeout",
        &[],
        Unsupported::NoEffect("calls are rejected until the node is ready"),
    ),
    switch(
        "experimental-enable-lease-checkpoint-persist",
        OFF,
        LEASE_CHECKPOINTS,
    ),
    switch(
        "experimental-stop-grpc-service-on-defrag",
        OFF,
        Unsupported::NoEffect("a defragmentation does not block other requests"),
    ),
    switch("peer-skip-client-san-verification", ON, SAN_VERIFICATION),
    flag(
        "experimental-downgrade-check-time",
        &[],
        Unsupported::NoEffect("the Downgrade call is always rejected"),
    ),
    switch(
        "enable-grpc-gateway",
        ON,
        Unsupported::NoEffect(
            "clients can still use the JSON gateway, with the same authentication as gRPC",
        ),
    ),
    switch(
        "disable-log-sampling",
        OFF,
        Unsupported::NoEffect("a warning that repeats more than 20 times a minute is only counted"),
    ),
    flag("raft-read-timeout", &[], PEER_CONNECTIONS),
    flag("raft-write-timeout", &[], PEER_CONNECTIONS),
    flag("client-cert-file", &[""], CLIENT_FILES),
    flag("client-key-file", &[""], CLIENT_FILES),
    flag("discovery-dial-timeout", &[], DISCOVERY_OPTION),
    flag("discovery-request-timeout", &[], DISCOVERY_OPTION),
    flag("discovery-keepalive-time", &[], DISCOVERY_OPTION),
    flag("discovery-keepalive-timeout", &[], DISCOVERY_OPTION),
    switch("discovery-insecure-transport", ON, DISCOVERY_OPTION),
    switch("discovery-insecure-skip-tls-verify", OFF, DISCOVERY_OPTION),
    flag("discovery-cert", &[""], DISCOVERY_OPTION),
    flag("discovery-key", &[""], DISCOVERY_OPTION),
    flag("discovery-cacert", &[""], DISCOVERY_OPTION),
    flag("discovery-user", &[""], DISCOVERY_OPTION),
    flag("discovery-password", &[""], DISCOVERY_OPTION),
    flag("discovery-token", &[""], DISCOVERY),
    flag("discovery-endpoints", &[""], DISCOVERY),
    switch(
        "experimental-txn-mode-write-with-shared-buffer",
        ON,
        STORAGE_ENGINE,
    ),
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
        Unsupported::NoEffect("writes are always synced to disk before they are acknowledged"),
    ),
];

/// Whether no value of this flag has an effect.
pub(super) fn is_ignored(name: &str) -> bool {
    FLAGS
        .iter()
        .any(|flag| flag.name == name && matches!(flag.on_other_value, Unsupported::NoEffect(_)))
}

/// The etcd flags that were given, with their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdFlags(Vec<(&'static str, String)>);

impl EtcdFlags {
    /// Logs a warning that names each flag without effect.
    ///
    /// # Errors
    /// When a flag is not supported; the message names it and says why.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let mut warnings = Vec::new();
        for (name, value) in &self.0 {
            let flag = FLAGS.iter().find(|flag| flag.name == *name);
            let Some(flag) = flag.filter(|flag| !flag.supported_values.contains(&value.as_str()))
            else {
                continue;
            };

            match flag.on_other_value {
                // Omit the value, which can be a password.
                Unsupported::NoEffect(why) => {
                    warnings.push(format!("--{name} has no effect: {why}"))
                }
                Unsupported::Refused(why) => {
                    // Whoever knows the token or the URL of a discovery can join the cluster.
                    let is_secret = name.starts_with("discovery");
                    let value = if is_secret { "…" } else { value }.to_owned();
                    return Err(ConfigError::Unsupported { name, value, why });
                }
            }
        }

        if !warnings.is_empty() {
            // Log a single line, because repeated warnings are rate-limited.
            tracing::warn!("{}", warnings.join(". "));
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
