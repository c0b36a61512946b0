//! The help for a single fault, which `quorate chaos FAULT --help` and the scripts print.

use std::ffi::OsString;

use clap::{Command, ValueEnum};

use crate::scenario::Scenario;

const EXIT_CODES: &str = "Exit code: 0 if all checks passed, 1 if a guarantee was violated, 2 if the run was inconclusive.\n\
                          `quorate chaos --help` lists the other faults.";

/// Restricts the help of `quorate chaos` to one fault, if `arguments` begin with its name and ask
/// for help.
#[must_use]
pub fn with_fault_help(command: Command, arguments: &[OsString]) -> Command {
    let wants_help = arguments
        .iter()
        .any(|word| word == "--help" || word == "-h");
    if !wants_help {
        return command;
    }

    let ignore_case = false;
    let fault = arguments
        .first()
        .and_then(|word| Scenario::from_str(word.to_str()?, ignore_case).ok());
    let Some(fault) = fault else {
        return command;
    };

    let about = fault
        .to_possible_value()
        .and_then(|value| value.get_help().cloned());
    command
        .about(about.unwrap_or_default())
        .override_usage(format!("quorate chaos {} [OPTIONS]", fault.name()))
        .after_help(EXIT_CODES)
        .mut_args(|flag| {
            if applies_to_fault(flag.get_id().as_str(), fault) {
                flag
            } else {
                flag.hide(true)
            }
        })
}

/// Whether the argument with this clap ID has any effect on a fault.
fn applies_to_fault(id: &str, fault: Scenario) -> bool {
    match id {
        // The fault has already been chosen, and `--again` checks the history of an earlier run
        // instead of injecting a fault.
        "fault" | "again" => false,
        // The shape of a network partition. A soak run mixes many faults, including partitions.
        "shape" => matches!(fault, Scenario::Partition | Scenario::Soak),
        // The number of busy threads, and an etcd binary to run in place of Quorate.
        "spinning" | "etcd" => fault == Scenario::Busy,
        // The object store of the archive, and the period of writes that a restore may lose.
        "minio" | "lack" => fault == Scenario::LoseCluster,
        // `--nodes-only` leaves out the balancer, which some faults need.
        "nodes_only" => !fault.required_capabilities().has_balancer,
        _ => true,
    }
}
