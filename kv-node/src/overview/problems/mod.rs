//! The diagnosis: turns the evidence of the members into findings, each with its culprit and its
//! remedy. No I/O and no clock.
//!
//! A member is a *culprit* only if it reports the fault itself, its host confirms it, or a
//! connected majority agrees. Where the evidence fits several causes, the members in question are
//! *suspects*, and the text names the causes. Only `members::offer_removal`, a fork and the alarm
//! CORRUPT advise removing a member.
//!
//! | module | contents |
//! | --- | --- |
//! | `input`, `finding` | the input and the output |
//! | `blame` | which member is to blame for a faulty link |
//! | `network`, `dns`, `machines`, `space`, `certificates`, `settings`, `archive_status` | findings from the evidence |
//! | `forks` | findings from the summaries of the logs |
//! | `members` | findings from the leader's report, the checks of readiness and the alarms |
//! | `sharing` | findings about resources that applications share, and the cause of a full store |
//! | `replicas` | the advice to scale a service back up |
//! | `tolerance`, `summary` | what the cluster can lose |
//!
//! `Copies` is the status of the archive and of replication to a standby cluster.

mod archive_status;
mod blame;
mod certificates;
mod dns;
mod finding;
mod forks;
mod input;
mod machines;
mod members;
mod network;
mod replicas;
mod settings;
mod sharing;
mod space;
mod summary;
#[cfg(test)]
mod tests;
mod tolerance;

use std::collections::BTreeMap;

use kv_proto::copies::Copies;

pub(super) use finding::{Code, Finding};
pub(super) use input::DiagnosisInput;
pub(super) use members::{DAMAGE_CHECK, DISK_CHECK};
// `Audience` says who reads a finding: anybody, or an administrator, who may see names.
pub(super) use sharing::{Audience, SharedResourceInput, needs_key_sizes};
#[cfg(test)]
pub(super) use summary::describe_tolerance;
pub(super) use summary::{is_standby, responding_voters, summarize};
pub(super) use tolerance::failure_tolerance;

/// Everything that needs attention, the most urgent first. `compatible_with` has the members for
/// each value of `--compatible-with`, the earlier release to which a member can be rolled back.
pub(super) fn diagnose(
    input: &DiagnosisInput<'_>,
    copies: &Copies,
    compatible_with: &BTreeMap<&str, Vec<&str>>,
) -> Vec<Finding> {
    let mut findings = Vec::from_iter(forks::diagnose(input));
    findings.extend(members::check_leader(input, &findings));
    findings.extend(members::check_corruption_alarms(input));
    findings.extend(network::diagnose(input));
    findings.extend(machines::diagnose(input));
    findings.extend(space::diagnose(input));
    findings.extend(settings::check_held_followers(input));
    findings.extend(members::check_readiness(input, &findings));
    findings.extend(members::check_unexplained_failures(input, &findings));
    findings.extend(certificates::diagnose(input));
    findings.extend(settings::diagnose(input, compatible_with));
    findings.extend(archive_status::diagnose(input, copies));

    replicas::advise_scaling_up(input, &mut findings);
    if is_standby(input.cluster, copies) {
        space::adapt_advice_for_standby(&mut findings);
    }

    // The sort is stable, so causes stay before their effects.
    findings.sort_by_key(|finding| finding.problem.severity != "error");
    findings
}
