//! Advice for members that run as the replicas of a service, on one volume (`--shared-data-dir`).
//!
//! A replica that is scaled away remains a member if too few voters would be left. Its container is
//! gone, so it looks permanently lost. But its data is still on the volume, and any new replica
//! continues with it.
//!
//! The `reporters` are the members that have just responded.

use super::{
    finding::{Code, Finding},
    input::DiagnosisInput,
};

/// Puts scaling up before the other remedies for missing members, which include removal and
/// recovery.
pub(super) fn advise_scaling_up(input: &DiagnosisInput<'_>, findings: &mut [Finding]) {
    let members = &input.cluster.members;
    let are_replicas = input
        .reporters()
        .any(|member| member.evidence.shares_data_dir);
    // A `silent` member is one that does not respond.
    if !are_replicas || !members.iter().any(|member| member.health == "silent") {
        return;
    }

    // Learners count too, because a new replica may take the directory of any member.
    let replicas = members
        .iter()
        .filter(|member| member.health != "unstarted")
        .count();
    let advice = format!(
        "If the service was scaled down, scale it back up (`docker compose scale SERVICE={replicas}`): new replicas continue with the \
         data on the shared volume. Otherwise: "
    );
    for finding in findings {
        if matches!(
            finding.code,
            Code::NoLeader | Code::MemberDown | Code::MemberUnreachable
        ) {
            finding.problem.fix.insert_str(0, &advice);
        }
    }
}
