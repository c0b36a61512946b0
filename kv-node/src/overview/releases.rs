//! Determines the release that a report shows for each member.

use super::messages::StateResponse;

/// Corrects the version of releases 0.1.1 and 0.1.2, which both call themselves 0.1.0. The real
/// 0.1.0 does not report its state at all. Of the two, only 0.1.2 reports `copies`, the status of
/// the archive and the standby.
pub(super) fn correct_version(state: &mut StateResponse) {
    if state.node.version == "0.1.0" {
        state.node.version = if state.copies.is_some() {
            "0.1.2"
        } else {
            "0.1.1"
        }
        .to_owned();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn releases_that_report_the_same_version_are_distinguished() {
        for (response, release) in [
            (json!({"node": {"version": "0.1.0"}}), "0.1.1"),
            (json!({"node": {"version": "0.1.0"}, "copies": {}}), "0.1.2"),
            (json!({"node": {"version": "0.1.3"}, "copies": {}}), "0.1.3"),
        ] {
            let mut state = serde_json::from_value(response).unwrap();
            correct_version(&mut state);
            assert_eq!(state.node.version, release);
        }
    }
}
