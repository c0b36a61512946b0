//! Values with which etcd starts, but which are outside the range of our flags.

use std::time::Duration;

use clap::Arg;
use kv_process::{
    duration,
    settings::{parse_integer, trim_and_unquote},
};

/// What etcd uses instead of an invalid `--bcrypt-cost`.
const DEFAULT_BCRYPT_COST: &str = "10";
/// etcd's shortest interval of progress notifications.
const PROGRESS_INTERVAL_MIN: &str = "100ms";

/// The value to use instead of `value`, if there is one. Programs that write etcd's configuration
/// leave 0 where they want the default.
pub(super) fn replacement_value(arg: &Arg, value: &str) -> Option<String> {
    let default = || arg.get_default_values().first()?.to_str();
    let value = trim_and_unquote(value);

    let replacement = match (arg.get_long()?, parse_integer(value)) {
        (
            "snapshot-count"
            | "auth-token-ttl"
            | "self-signed-cert-validity"
            | "max-txn-ops"
            | "max-request-bytes",
            Some(0),
        ) => default()?,
        // bcrypt accepts costs from 4 to 31.
        ("bcrypt-cost", Some(0..4 | 32..)) => DEFAULT_BCRYPT_COST,
        // Raise these to our minimums, 5 ms and 20 ms. Values below the two ranges remain errors,
        // as in etcd.
        ("heartbeat-interval", Some(1..5)) => "5",
        ("election-timeout", Some(5..20)) => "20",
        ("watch-progress-notify-interval", _) => {
            match duration::parse(value.trim_start_matches('-'))? {
                interval if interval.is_zero() || value.starts_with('-') => default()?,
                interval if interval < Duration::from_millis(1) => PROGRESS_INTERVAL_MIN,
                _ => return None,
            }
        }
        _ => return None,
    };
    Some(replacement.to_owned())
}
