//! What a report says about the releases of the members.

use std::collections::BTreeMap;

use kv_process::words::list;
use kv_proto::cluster::Problem;

use super::{merge::Known, messages::StateResponse, problems::problem};

/// Releases 0.1.1 and 0.1.2 call themselves 0.1.0, which itself does not report its state. Only 0.1.2 reports copies.
pub(super) fn correct_version(state: &mut StateResponse) {
    if state.node.version == "0.1.0" {
        state.node.version = if state.copies.is_some() { "0.1.2" } else { "0.1.1" }.to_owned();
    }
}

/// A warning for each value of `--compatible-with`, so that the flag is not forgotten.
pub(super) fn held_back(members: &[Known]) -> impl Iterator<Item = Problem> {
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members {
        if let Some(release) = member
            .latest
            .as_ref()
            .and_then(|state| state.compatible_with.as_ref())
        {
            names.entry(release).or_default().push(&member.name);
        }
    }
    names.into_iter().map(|(release, mut names)| {
        names.sort_unstable();
        problem(
            "warning",
            format!(
                "--compatible-with {release} on {} holds back later formats and features",
                list(&names)
            ),
            "Once you are sure that you will not roll back, restart each member without it.",
            None,
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn releases_without_a_number_of_their_own_are_told_apart() {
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
