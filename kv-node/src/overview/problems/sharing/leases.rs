//! The finding about leaked leases, and the commands that revoke them.

use kv_proto::usage::Holder;

use super::audience::Audience;
use crate::{
    consensus::health::limits,
    overview::{
        attribution::Attribution,
        problems::finding::{Code, Finding},
        units::percent,
    },
};

const PREVIEW_ADVICE: &str = "Fix the application that leaks leases. As root, check what would be revoked, and then repeat the command without --dry-run:";

pub(super) struct PruneRemedy {
    /// A clause that names the responsible client; empty if there is none.
    pub granted_by: String,
    pub fix: &'static str,
    pub command: String,
}

pub(super) fn diagnose(attribution: &Attribution, audience: Audience) -> Option<Finding> {
    let keyless = attribution.leases.without_keys;
    let limit = attribution.keyless_leases_max;
    let used = percent(keyless, limit);
    if keyless == 0 || used < limits::QUOTA_PERCENT_MAX {
        return None;
    }

    let remedy = prune_keyless(attribution, audience);
    let text = format!(
        "Leases without keys are at {used} % of their limit{}",
        remedy.granted_by
    );
    let finding = Finding::warning(Code::LeakedLeases, text, remedy.fix)
        .with_command(remedy.command)
        .with_evidence([format!("leases without keys: {keyless} of {limit}")])
        .with_evidence(audience.holder_lines("leases", &attribution.lease_holders));
    Some(finding)
}

pub(super) fn prune_keyless(attribution: &Attribution, audience: Audience) -> PruneRemedy {
    let holder = majority_holder(attribution, attribution.leases.without_keys);
    let (fix, flags) = match holder_flag(holder, audience) {
        Some(flag) => (
            "Fix that application, and revoke its leases without keys:",
            flag,
        ),
        None => (PREVIEW_ADVICE, " --dry-run".to_owned()),
    };

    PruneRemedy {
        granted_by: describe_holder(holder, audience),
        fix,
        command: format!("quorate lease prune{flags}"),
    }
}

/// Revoking these leases deletes their keys, so the command is only a preview.
pub(super) fn prune_with_keys(attribution: &Attribution, audience: Audience) -> PruneRemedy {
    let leases = &attribution.leases;
    let holder = majority_holder(attribution, leases.count - leases.without_keys);
    let flag = holder_flag(holder, audience).unwrap_or_default();

    PruneRemedy {
        granted_by: describe_holder(holder, audience),
        fix: "Raise --quota-backend-bytes on all members, or revoke leases, which deletes their keys. As root, preview that with:",
        command: format!("quorate lease prune{flag} --with-keys --dry-run"),
    }
}

/// The client that has certainly granted most of a subset of the leases. Holders are counted over
/// all leases, so the largest one may have none of the subset.
fn majority_holder(attribution: &Attribution, subset_count: u64) -> Option<&Holder> {
    let other_count = attribution.leases.count - subset_count;
    let largest = attribution.lease_holders.first()?;
    (largest.count > other_count + subset_count / 2).then_some(largest)
}

fn holder_flag(holder: Option<&Holder>, audience: Audience) -> Option<String> {
    let name = audience.argument(holder?.name.as_bytes())?;
    Some(format!(" --granted-by {name}"))
}

fn describe_holder(holder: Option<&Holder>, audience: Audience) -> String {
    holder.map_or_else(String::new, |holder| {
        format!(", mostly granted by {}", audience.holder(holder))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{overview::attribution::top_holders, telemetry::client_id::ClientId};

    fn attribution(without_keys: u64, granted_by_ada: u64) -> Attribution {
        let mut attribution = Attribution {
            keyless_leases_max: 100,
            lease_holders: top_holders(vec![(ClientId::User("ada".into()), granted_by_ada)]),
            ..Attribution::default()
        };
        attribution.leases.count = 200;
        attribution.leases.without_keys = without_keys;
        attribution
    }

    #[test]
    fn leak_names_its_client_only_to_administrators() {
        assert!(diagnose(&attribution(79, 190), Audience::Admin).is_none());

        let leak = attribution(80, 190);
        let command = diagnose(&leak, Audience::Admin).unwrap().problem.command;
        assert_eq!(command.unwrap(), "quorate lease prune --granted-by ada");

        let public = diagnose(&leak, Audience::Public).unwrap();
        assert!(!format!("{public:?}").contains("ada"), "{public:?}");
    }

    #[test]
    fn client_whose_leases_may_all_have_keys_is_not_blamed() {
        let finding = diagnose(&attribution(80, 120), Audience::Admin).unwrap();
        assert!(!finding.problem.text.contains("ada"));
        assert_eq!(
            finding.problem.command.unwrap(),
            "quorate lease prune --dry-run"
        );
    }
}
