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
//! | `case`, `finding` | the input and the output |
//! | `blame` | which member is to blame for a faulty link |
//! | `network`, `lookups`, `machines`, `space`, `certificates`, `settings`, `archive_status` | findings from the evidence |
//! | `forks` | findings from the summaries of the logs |
//! | `members` | findings from the leader's report, the checks of readiness and the alarms |
//! | `replicas` | the advice to scale a service back up |
//! | `tolerance`, `summary` | what the cluster can lose |

mod archive_status;
mod blame;
mod case;
mod certificates;
mod finding;
mod forks;
mod lookups;
mod machines;
mod members;
mod network;
mod replicas;
mod settings;
mod space;
mod summary;
#[cfg(test)]
mod tests;
mod tolerance;

use std::collections::BTreeMap;

use kv_proto::copies::Copies;

pub(super) use case::Case;
pub(super) use finding::{Code, Finding};
pub(super) use members::{DAMAGE_CHECK, DISK_CHECK};
pub(super) use summary::{availability, responding, summary};
pub(super) use tolerance::tolerance;

/// Everything that needs attention, the most urgent first. `held_back` has the members for each
/// value of `--compatible-with`.
pub(super) fn find(
    case: &Case<'_>,
    copies: &Copies,
    held_back: &BTreeMap<&str, Vec<&str>>,
) -> Vec<Finding> {
    let mut findings = Vec::from_iter(forks::find(case));
    findings.extend(members::no_leader(case, &findings));
    findings.extend(members::of_alarms(case));
    findings.extend(network::find(case));
    findings.extend(machines::find(case));
    findings.extend(space::find(case));
    findings.extend(members::of_checks(case, &findings));
    findings.extend(members::unexplained(case, &findings));
    findings.extend(certificates::find(case));
    findings.extend(settings::find(case, held_back));
    findings.extend(archive_status::find(case, copies));
    replicas::advise_scaling_up(case, &mut findings);
    if summary::is_standby(case.cluster, copies) {
        space::advise_standby(&mut findings);
    }
    // The sort is stable, so causes stay before their effects.
    findings.sort_by_key(|finding| finding.problem.severity != "error");
    findings
}
