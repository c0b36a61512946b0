//! Findings about limits at which members have recently rejected requests.

use std::{cmp::Reverse, collections::BTreeMap};

use super::audience::Audience;
use crate::overview::{
    attribution::ReachedLimit,
    messages::StateResponse,
    problems::finding::{Code, Finding},
};

/// One finding for each limit. `responses` has the name and the response of each member.
pub(super) fn diagnose(responses: &[(&str, &StateResponse)], audience: Audience) -> Vec<Finding> {
    let mut reached_limits = Vec::new();
    for (member, response) in responses {
        for limit in &response.reached_limits {
            reached_limits.push((limit, member, &response.usage.watch_holders));
        }
    }
    // The member with the most rejections determines which client is named.
    reached_limits.sort_by_key(|(limit, ..)| Reverse(limit.rejected_requests));

    let mut findings = BTreeMap::new();
    for (limit, member, watch_holders) in reached_limits {
        let finding = findings
            .entry(&limit.description)
            .or_insert_with(|| limit_finding(limit, audience));

        let count = limit.rejected_requests;
        finding.evidence.push(format!(
            "{member} has rejected {count} in about the last minute"
        ));
        if limit.is_watch_limit {
            let resource = format!("on {member}, watches");
            finding
                .evidence
                .extend(audience.holder_lines(&resource, watch_holders));
        }
    }
    findings.into_values().collect()
}

fn limit_finding(limit: &ReachedLimit, audience: Audience) -> Finding {
    let mut text = format!("The limit on {} has rejected requests", limit.description);
    if audience == Audience::Admin {
        text += &format!(", most often from {}", limit.client);
    }

    let fix =
        "Look for an application with a leak or a loop. To see the busiest clients, run as root:";
    Finding::warning(Code::LimitReached, text, fix).with_command("quorate top --once")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{overview::attribution::top_holders, telemetry::client_id::ClientId};

    fn response(user: &str, rejected_requests: u64) -> StateResponse {
        let client = ClientId::User(user.into());
        let mut response = StateResponse::default();
        response.reached_limits.push(ReachedLimit {
            description: "watches".to_owned(),
            is_watch_limit: true,
            rejected_requests,
            client: client.to_string(),
        });
        response.usage.watch_holders = top_holders(vec![(client, 500)]);
        response
    }

    #[test]
    fn limit_has_one_finding_that_names_clients_only_to_administrators() {
        let (few, many) = (response("bob", 1), response("ada", 9));
        let earlier_release: StateResponse = serde_json::from_str(r#"{"usage": {}}"#).unwrap();
        let responses = [("n1", &few), ("n2", &many), ("n3", &earlier_release)];

        let findings = diagnose(&responses, Audience::Admin);
        assert_eq!(findings.len(), 1);
        assert!(findings[0].problem.text.ends_with(r#"user "ada""#));
        assert_eq!(
            findings[0].evidence[1],
            r#"on n2, watches of user "ada": 500"#
        );

        let public = format!("{:?}", diagnose(&responses, Audience::Public));
        assert!(
            !public.contains("ada") && !public.contains("bob"),
            "{public}"
        );
    }
}
