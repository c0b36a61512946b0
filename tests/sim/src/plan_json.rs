//! The layout of plan files: indented JSON, with each fault on one line.
//!
//! A `Plan` describes one simulated run: the cluster and its schedule of faults.

use crate::plan::Plan;

impl Plan {
    /// The contents of the plan's file, including the final newline.
    pub(crate) fn to_json(&self) -> serde_json::Result<String> {
        let pretty = serde_json::to_string_pretty(self)?;
        Ok(collapse_array_elements(&pretty))
    }
}

/// Joins the lines of each object that is an element of an array. Strings are not affected, because
/// JSON escapes their line breaks.
fn collapse_array_elements(pretty: &str) -> String {
    let mut json = String::new();
    let mut lines = pretty.lines();
    while let Some(line) = lines.next() {
        json.push_str(line);

        // Apart from the root, only the elements of arrays have no key.
        if line.trim_start() == "{" && indentation(line) > 0 {
            for inner in lines.by_ref() {
                json.push(' ');
                json.push_str(inner.trim_start());
                if indentation(inner) == indentation(line) {
                    break;
                }
            }
        }
        json.push('\n');
    }
    json
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::ScheduledFault;

    const SEED: u64 = 1;

    #[test]
    fn a_plan_survives_a_round_trip() {
        let seconds = 60;
        for mut plan in [
            Plan::from_seed(SEED, seconds),
            Plan::for_busy_machine(SEED, seconds),
            Plan::for_outage(SEED),
        ] {
            plan.cluster.flags = "\"quoted\"\n  {\n  }".to_owned();

            let parsed: Plan = serde_json::from_str(&plan.to_json().unwrap()).unwrap();
            assert_eq!(format!("{parsed:?}"), format!("{plan:?}"));
        }
    }

    #[test]
    fn each_fault_is_on_its_own_line() {
        let seconds = 60;
        let plan = Plan::for_busy_machine(SEED, seconds);
        assert!(plan.faults.len() > 1);

        let json = plan.to_json().unwrap();
        let faults: Vec<ScheduledFault> = json
            .lines()
            .filter_map(|line| serde_json::from_str(line.trim_end_matches(',')).ok())
            .collect();
        assert_eq!(faults, plan.faults);
    }
}
