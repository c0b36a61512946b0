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
pub enum ValuePolicy {
    /// The value is accepted. The text says why it has no effect.
    NoEffect(&'static str),
    /// The value is rejected. The text says why, or what to do instead.
    Refused(&'static str),
}

/// An etcd flag.
#[derive(Debug)]
pub struct EtcdFlag {
    /// The name, without dashes.
    pub name: &'static str,
    /// Whether it can be given without a value, which means `true`.
    is_switch: bool,
    /// Values that match what a node does anyway.
    pub supported_values: &'static [&'static str],
    /// What happens with any other value.
    pub on_other_value: ValuePolicy,
}

/// A flag that takes a value.
const fn flag(
    name: &'static str,
    supported_values: &'static [&'static str],
    on_other_value: ValuePolicy,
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
    on_other_value: ValuePolicy,
) -> EtcdFlag {
    EtcdFlag {
        name,
        is_switch: true,
        supported_values,
        on_other_value,
    }
}

// Values for `EtcdFlag::supported_values`.
const NO_SUPPORTED_VALUES: &[&str] = &[];
const EMPTY: &[&str] = &[""];
const OFF: &[&str] = &["false"];
const ON: &[&str] = &["true"];

// Values for `EtcdFlag::on_other_value`.
const IGNORED_STORAGE_OPTION: ValuePolicy = ValuePolicy::NoEffect("the store has no such setting");
const IGNORED_KEEPALIVE: ValuePolicy =
    ValuePolicy::NoEffect("idle connections are probed after 30 s");
const REFUSED_DISCOVERY: ValuePolicy =
    ValuePolicy::Refused("use --join NAME and --bootstrap-expect N instead");
const REFUSED_V2_API: ValuePolicy = ValuePolicy::Refused("there is no v2 API");
const IGNORED_V2_API: ValuePolicy =
    ValuePolicy::NoEffect("there is no v2 API, so requests to /v2/ fail: let clients use v3");
const IGNORED_V2_PROXY: ValuePolicy = ValuePolicy::NoEffect("there is no v2 proxy");
const IGNORED_TRACING: ValuePolicy = ValuePolicy::NoEffect(
    "to export traces, set OTEL_EXPORTER_OTLP_ENDPOINT to the URL of the collector",
);
const IGNORED_DURATION_WARNING: ValuePolicy = ValuePolicy::NoEffect("/metrics shows durations");
const IGNORED_HASH_CHECK: ValuePolicy =
    ValuePolicy::NoEffect("--corrupt-check-time compares the data of all members");
const IGNORED_PEER_TIMEOUT: ValuePolicy =
    ValuePolicy::NoEffect("members notice broken connections by their heartbeats");
const IGNORED_CLIENT_CERT: ValuePolicy =
    ValuePolicy::NoEffect("the JSON gateway needs no certificate, because it makes no connections");
const IGNORED_LEASE_CHECKPOINT: ValuePolicy = ValuePolicy::NoEffect(
    "leases with a TTL above one hour always keep their remaining time when the leader changes",
);
const REFUSED_SAN_VERIFICATION: ValuePolicy = ValuePolicy::Refused(
    "a member's certificate is accepted from any address: remove the flag, and restrict the certificates with --peer-cert-allowed-hostname",
);
const IGNORED_DISCOVERY_OPTION: ValuePolicy =
    ValuePolicy::NoEffect("there is no discovery service");
const IGNORED_CATCHUP_ENTRIES: ValuePolicy =
    ValuePolicy::NoEffect("the log keeps what a slow member needs, if there is space");

/// All flags of etcd 3.5 and 3.6 that are not in [`crate::cli::Args`].
pub const ETCD_FLAGS: &[EtcdFlag] = &[
    switch(
        "initial-election-tick-advance",
        ON,
        ValuePolicy::NoEffect("elections always start as soon as possible"),
    ),
    flag(
        "max-snapshots",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("snapshots are not files"),
    ),
    flag(
        "max-wals",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect(
            "the log is limited by --snapshot-count and by the size of the store",
        ),
    ),
    flag(
        "backend-bbolt-freelist-type",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    flag(
        "backend-batch-interval",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    flag(
        "backend-batch-limit",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    flag(
        "grpc-keepalive-min-time",
        NO_SUPPORTED_VALUES,
        IGNORED_KEEPALIVE,
    ),
    flag(
        "grpc-keepalive-interval",
        NO_SUPPORTED_VALUES,
        IGNORED_KEEPALIVE,
    ),
    flag(
        "grpc-keepalive-timeout",
        NO_SUPPORTED_VALUES,
        IGNORED_KEEPALIVE,
    ),
    switch(
        "socket-reuse-port",
        OFF,
        ValuePolicy::NoEffect("a node does not start while another process listens on its port"),
    ),
    switch(
        "socket-reuse-address",
        ON,
        ValuePolicy::NoEffect("this is always enabled"),
    ),
    flag("discovery", EMPTY, REFUSED_DISCOVERY),
    flag("discovery-fallback", &["proxy", "exit"], REFUSED_DISCOVERY),
    flag("discovery-proxy", EMPTY, IGNORED_DISCOVERY_OPTION),
    switch(
        "strict-reconfig-check",
        ON,
        ValuePolicy::NoEffect(
            "changes that would break the quorum are still rejected: start each new member before adding the next, and remove dead members first",
        ),
    ),
    switch(
        "pre-vote",
        ON,
        ValuePolicy::NoEffect("elections always begin with a pre-vote"),
    ),
    // Many set-ups enable it without using it.
    switch("enable-v2", OFF, IGNORED_V2_API),
    flag(
        "v2-deprecation",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("there is no v2 store"),
    ),
    switch(
        "enable-pprof",
        OFF,
        ValuePolicy::NoEffect("there is no profiling endpoint"),
    ),
    switch(
        "experimental-enable-distributed-tracing",
        OFF,
        IGNORED_TRACING,
    ),
    flag(
        "experimental-distributed-tracing-address",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "experimental-distributed-tracing-service-name",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "experimental-distributed-tracing-instance-id",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag("proxy", &["off"], REFUSED_V2_API),
    flag("proxy-failure-wait", NO_SUPPORTED_VALUES, IGNORED_V2_PROXY),
    flag(
        "proxy-refresh-interval",
        NO_SUPPORTED_VALUES,
        IGNORED_V2_PROXY,
    ),
    flag("proxy-dial-timeout", NO_SUPPORTED_VALUES, IGNORED_V2_PROXY),
    flag("proxy-write-timeout", NO_SUPPORTED_VALUES, IGNORED_V2_PROXY),
    flag("proxy-read-timeout", NO_SUPPORTED_VALUES, IGNORED_V2_PROXY),
    flag("experimental-enable-v2v3", EMPTY, IGNORED_V2_API),
    switch(
        "experimental-enable-lease-checkpoint",
        OFF,
        IGNORED_LEASE_CHECKPOINT,
    ),
    flag(
        "experimental-compaction-batch-limit",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    switch(
        "experimental-peer-skip-client-san-verification",
        ON,
        REFUSED_SAN_VERIFICATION,
    ),
    flag(
        "experimental-warning-apply-duration",
        NO_SUPPORTED_VALUES,
        IGNORED_DURATION_WARNING,
    ),
    flag(
        "experimental-warning-unary-request-duration",
        NO_SUPPORTED_VALUES,
        IGNORED_DURATION_WARNING,
    ),
    flag(
        "warning-apply-duration",
        NO_SUPPORTED_VALUES,
        IGNORED_DURATION_WARNING,
    ),
    flag(
        "warning-unary-request-duration",
        NO_SUPPORTED_VALUES,
        IGNORED_DURATION_WARNING,
    ),
    switch(
        "experimental-compact-hash-check-enabled",
        OFF,
        IGNORED_HASH_CHECK,
    ),
    flag(
        "experimental-compact-hash-check-time",
        NO_SUPPORTED_VALUES,
        IGNORED_HASH_CHECK,
    ),
    switch("compact-hash-check-enabled", OFF, IGNORED_HASH_CHECK),
    flag(
        "compact-hash-check-time",
        NO_SUPPORTED_VALUES,
        IGNORED_HASH_CHECK,
    ),
    flag(
        "experimental-snapshot-catchup-entries",
        NO_SUPPORTED_VALUES,
        IGNORED_CATCHUP_ENTRIES,
    ),
    flag(
        "snapshot-catchup-entries",
        NO_SUPPORTED_VALUES,
        IGNORED_CATCHUP_ENTRIES,
    ),
    flag(
        "compaction-batch-limit",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    flag(
        "compaction-sleep-interval",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    flag(
        "experimental-compaction-sleep-interval",
        NO_SUPPORTED_VALUES,
        IGNORED_STORAGE_OPTION,
    ),
    switch("experimental-memory-mlock", OFF, IGNORED_STORAGE_OPTION),
    switch("memory-mlock", OFF, IGNORED_STORAGE_OPTION),
    switch("enable-distributed-tracing", OFF, IGNORED_TRACING),
    flag(
        "distributed-tracing-address",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "distributed-tracing-service-name",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "distributed-tracing-instance-id",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "distributed-tracing-sampling-rate",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "experimental-distributed-tracing-sampling-rate",
        NO_SUPPORTED_VALUES,
        IGNORED_TRACING,
    ),
    flag(
        "feature-gates",
        EMPTY,
        ValuePolicy::NoEffect(
            "use --initial-corrupt-check and --corrupt-check-time for checks of the data; leases with a TTL above one hour always have checkpoints",
        ),
    ),
    flag(
        "max-concurrent-streams",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("clients share the available streams"),
    ),
    flag(
        "downgrade-check-time",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("the Downgrade call is always rejected"),
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("disk space is freed while the node runs"),
    ),
    flag(
        "experimental-wait-cluster-ready-timeout",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("calls are rejected until the node is ready"),
    ),
    switch(
        "experimental-enable-lease-checkpoint-persist",
        OFF,
        IGNORED_LEASE_CHECKPOINT,
    ),
    switch(
        "experimental-stop-grpc-service-on-defrag",
        OFF,
        ValuePolicy::NoEffect("a defragmentation does not block other requests"),
    ),
    switch(
        "peer-skip-client-san-verification",
        ON,
        REFUSED_SAN_VERIFICATION,
    ),
    flag(
        "experimental-downgrade-check-time",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("the Downgrade call is always rejected"),
    ),
    switch(
        "enable-grpc-gateway",
        ON,
        ValuePolicy::NoEffect(
            "clients can still use the JSON gateway, with the same authentication as gRPC",
        ),
    ),
    switch(
        "disable-log-sampling",
        OFF,
        ValuePolicy::NoEffect("a warning that repeats more than 20 times a minute is only counted"),
    ),
    flag(
        "raft-read-timeout",
        NO_SUPPORTED_VALUES,
        IGNORED_PEER_TIMEOUT,
    ),
    flag(
        "raft-write-timeout",
        NO_SUPPORTED_VALUES,
        IGNORED_PEER_TIMEOUT,
    ),
    flag("client-cert-file", EMPTY, IGNORED_CLIENT_CERT),
    flag("client-key-file", EMPTY, IGNORED_CLIENT_CERT),
    flag(
        "discovery-dial-timeout",
        NO_SUPPORTED_VALUES,
        IGNORED_DISCOVERY_OPTION,
    ),
    flag(
        "discovery-request-timeout",
        NO_SUPPORTED_VALUES,
        IGNORED_DISCOVERY_OPTION,
    ),
    flag(
        "discovery-keepalive-time",
        NO_SUPPORTED_VALUES,
        IGNORED_DISCOVERY_OPTION,
    ),
    flag(
        "discovery-keepalive-timeout",
        NO_SUPPORTED_VALUES,
        IGNORED_DISCOVERY_OPTION,
    ),
    switch("discovery-insecure-transport", ON, IGNORED_DISCOVERY_OPTION),
    switch(
        "discovery-insecure-skip-tls-verify",
        OFF,
        IGNORED_DISCOVERY_OPTION,
    ),
    flag("discovery-cert", EMPTY, IGNORED_DISCOVERY_OPTION),
    flag("discovery-key", EMPTY, IGNORED_DISCOVERY_OPTION),
    flag("discovery-cacert", EMPTY, IGNORED_DISCOVERY_OPTION),
    flag("discovery-user", EMPTY, IGNORED_DISCOVERY_OPTION),
    flag("discovery-password", EMPTY, IGNORED_DISCOVERY_OPTION),
    flag("discovery-token", EMPTY, REFUSED_DISCOVERY),
    flag("discovery-endpoints", EMPTY, REFUSED_DISCOVERY),
    switch(
        "experimental-txn-mode-write-with-shared-buffer",
        ON,
        IGNORED_STORAGE_OPTION,
    ),
    flag(
        "experimental-bootstrap-defrag-threshold-megabytes",
        NO_SUPPORTED_VALUES,
        ValuePolicy::NoEffect("disk space is freed while the node runs"),
    ),
    switch(
        "force-new-cluster",
        OFF,
        ValuePolicy::Refused("stop the node and run: quorate recover"),
    ),
    switch(
        "unsafe-no-fsync",
        OFF,
        ValuePolicy::NoEffect("writes are always synced to disk before they are acknowledged"),
    ),
];

/// Whether no value of this flag has an effect.
pub(super) fn is_ignored(name: &str) -> bool {
    ETCD_FLAGS
        .iter()
        .any(|flag| flag.name == name && matches!(flag.on_other_value, ValuePolicy::NoEffect(_)))
}

/// The etcd flags that were given, with their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdFlags(Vec<(&'static str, String)>);

impl EtcdFlags {
    /// Checks the given flags, and logs a warning that names each flag without effect.
    ///
    /// # Errors
    /// When a flag is not supported; the message names it and says why.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let mut warnings = Vec::new();
        for (name, value) in &self.0 {
            let flag = ETCD_FLAGS.iter().find(|flag| flag.name == *name);
            let Some(flag) = flag.filter(|flag| !flag.supported_values.contains(&value.as_str()))
            else {
                continue;
            };

            match flag.on_other_value {
                // Omit the value, which can be a password.
                ValuePolicy::NoEffect(why) => {
                    warnings.push(format!("--{name} has no effect: {why}"))
                }
                ValuePolicy::Refused(why) => {
                    // A discovery token or URL is enough to join the cluster, so do not print it.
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
        command.args(ETCD_FLAGS.iter().map(|flag| {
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
        let given = ETCD_FLAGS
            .iter()
            .filter_map(|flag| Some((flag.name, matches.get_one::<String>(flag.name)?.clone())));
        Ok(EtcdFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = EtcdFlags::from_arg_matches(matches)?;
        Ok(())
    }
}
