//! The finding about leaked leases, and who has granted them.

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
const REVOKE_ADVICE: &str = "Fix that application. This command revokes the leases whose renewal is overdue, and shows how to revoke the others:";

/// A finding if the leases without keys are near their limit.
/// Only an `audience` of administrators sees the names of clients.
pub(super) fn diagnose(attribution: &Attribution, audience: Audience) -> Option<Finding> {
    let keyless_count = attribution.leases.without_keys;
    let limit = attribution.keyless_leases_max;
    let used_percent = percent(keyless_count, limit);
    if keyless_count == 0 || used_percent < limits::QUOTA_PERCENT_MAX {
        return None;
    }

    let holders = &attribution.lease_holders.without_keys;
    let holder = majority_holder(holders, keyless_count);
    let granted_by = describe_holder(holder, audience);
    let text = format!("Leases without keys are at {used_percent} % of their limit{granted_by}");
    let (fix, flags) = match holder_flag(holder, audience) {
        Some(flag) => (REVOKE_ADVICE, flag),
        None => (PREVIEW_ADVICE, " --dry-run".to_owned()),
    };

    let finding = Finding::warning(Code::LeakedLeases, text, fix)
        .with_command(format!("quorate lease prune{flags}"))
        .with_evidence([format!("leases without keys: {keyless_count} of {limit}")])
        .with_evidence(audience.holder_lines("those", holders));
    Some(finding)
}

/// The client that has granted more than half of `total` leases. `holders` has the largest count
/// first.
pub(super) fn majority_holder(holders: &[Holder], total: u64) -> Option<&Holder> {
    holders.first().filter(|holder| holder.count > total / 2)
}

/// The flag that restricts `quorate lease prune` to one client. `None` without a holder, or if its
/// name cannot be shown to this audience as an argument.
pub(super) fn holder_flag(holder: Option<&Holder>, audience: Audience) -> Option<String> {
    let name = audience.shell_argument(holder?.name.as_bytes())?;
    Some(format!(" --granted-by {name}"))
}

pub(super) fn describe_holder(holder: Option<&Holder>, audience: Audience) -> String {
    holder.map_or_else(String::new, |holder| {
        format!(", mostly granted by {}", audience.describe_client(holder))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{overview::attribution::top_holders, telemetry::client_id::ClientId};

    fn attribution(without_keys: u64, granted_by_ada: u64) -> Attribution {
        let mut attribution = Attribution {
            keyless_leases_max: 100,
            ..Attribution::default()
        };
        attribution.lease_holders.without_keys =
            top_holders(vec![(ClientId::User("ada".into()), granted_by_ada)]);
        attribution.leases.without_keys = without_keys;
        attribution
    }

    #[test]
    fn leak_names_its_client_only_to_administrators() {
        assert!(diagnose(&attribution(79, 70), Audience::Admin).is_none());

        let leak = attribution(80, 70);
        let command = diagnose(&leak, Audience::Admin).unwrap().problem.command;
        assert_eq!(command.unwrap(), "quorate lease prune --granted-by ada");

        let public = diagnose(&leak, Audience::Public).unwrap();
        assert!(!format!("{public:?}").contains("ada"), "{public:?}");
    }

    #[test]
    fn client_with_a_minority_of_the_leases_is_not_blamed() {
        let finding = diagnose(&attribution(80, 30), Audience::Admin).unwrap();
        assert!(!finding.problem.text.contains("ada"));
        assert_eq!(
            finding.problem.command.unwrap(),
            "quorate lease prune --dry-run"
        );
    }
}
