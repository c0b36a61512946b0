//! Checks that the run is meaningful: enough operations were answered, and some ran during every
//! fault.

use crate::{Check, Record, Settings, Verdict};

pub(crate) fn check(history: &[Record], settings: &Settings) -> Check {
    let answered = history
        .iter()
        .filter(|record| record.answer().is_some())
        .count() as u64;

    let mut reasons = Vec::new();
    if answered < settings.operations_min {
        reasons.push(format!(
            "only {answered} operations were answered; a meaningful run needs at least {}",
            settings.operations_min
        ));
    }
    for fault in &settings.faults {
        let overlaps_an_operation = history
            .iter()
            .any(|record| record.start_ns < fault.end_ns && record.end_ns > fault.start_ns);
        if !overlaps_an_operation {
            reasons.push(format!(
                "no operation ran during the fault \"{}\"",
                fault.what
            ));
        }
    }

    Check {
        checker: "the run is not trivial".into(),
        checked: settings.faults.len() as u64,
        of: "faults".into(),
        verdict: if reasons.is_empty() {
            Verdict::Ok
        } else {
            Verdict::Undecided {
                why: reasons.join("\n"),
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Answer, Fault, Outcome, Reply, Request};

    fn put_during(time_ns: std::ops::Range<u64>) -> Record {
        let (start_ns, end_ns) = (time_ns.start, time_ns.end);
        Record {
            client: 1,
            endpoint: "n1".into(),
            start_ns,
            end_ns,
            request: Request::Put {
                key: "k".into(),
                value: start_ns.to_string(),
                lease: None,
            },
            outcome: Outcome::Ok(Answer {
                revision: 2,
                reply: Reply::Put,
            }),
        }
    }

    fn settings(operations_min: u64, fault_ns: std::ops::Range<u64>) -> Settings {
        let fault = Fault {
            what: "n2 killed".into(),
            start_ns: fault_ns.start,
            end_ns: fault_ns.end,
        };
        Settings {
            operations_min,
            faults: vec![fault],
            ..Settings::default()
        }
    }

    #[test]
    fn run_with_operations_during_its_fault_passes() {
        let history = [put_during(1..5), put_during(6..9)];
        let (operations_min, fault_ns) = (2, 4..5);
        assert_eq!(
            check(&history, &settings(operations_min, fault_ns)).verdict,
            Verdict::Ok
        );
    }

    #[test]
    fn short_run_that_is_idle_during_a_fault_is_undecided() {
        let history = [put_during(1..5), put_during(6..9)];
        let (operations_min, fault_ns) = (3, 5..6);
        let Verdict::Undecided { why } =
            check(&history, &settings(operations_min, fault_ns)).verdict
        else {
            panic!("accepted");
        };
        assert_eq!(
            why,
            "only 2 operations were answered; a meaningful run needs at least 3\n\
             no operation ran during the fault \"n2 killed\""
        );
    }
}
