//! Asks each endpoint which cluster it belongs to. Only the client can find faults in its list of
//! endpoints.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use kv_client::{Client, Config, Error, internals::fetch_document};
use kv_proto::diagnosis::Finding;
use serde_json::Value;
use tonic::Code;

use super::identity::{Identity, several_clusters};
use crate::{commands::Session, endpoints::error_reason, hints::connection_hint};

/// Keeps a failed endpoint from delaying the diagnosis.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

const UNVERIFIED: &str = "it may belong to another cluster; run status with only this endpoint";

/// The responses of all endpoints.
pub(super) struct Survey<'a> {
    session: &'a Session,
    answers: Vec<Answer<'a>>,
}

struct Answer<'a> {
    endpoint: &'a str,
    identity: Option<Identity>,
    error: Option<Error>,
}

/// What is wrong with the endpoints.
pub(super) struct Faults {
    pub(super) several_clusters: Option<Finding>,
    /// Each endpoint that cannot be used, with its finding.
    pub(super) unusable: Vec<(String, Finding)>,
}

impl<'a> Survey<'a> {
    /// Asks all endpoints, unless there is only one.
    pub(super) async fn start(session: &'a Session) -> Survey<'a> {
        let endpoints = session
            .endpoints
            .iter()
            .filter(|_| session.endpoints.len() > 1);
        let answers =
            join_all(endpoints.map(|endpoint| Answer::of(session, endpoint, SHORT_TIMEOUT))).await;
        Survey { session, answers }
    }

    /// Compares the endpoints. If the cluster `looks_healthy`, each must show that it belongs to
    /// it, and gets the whole timeout for that. Otherwise the cluster's own findings explain why
    /// some cannot.
    pub(super) async fn finish(mut self, looks_healthy: bool) -> Faults {
        if looks_healthy {
            self.ask_again().await;
        }
        self.check_terms(looks_healthy).await;

        let several_clusters = several_clusters(self.identities());
        let fallback_hint = (looks_healthy && several_clusters.is_none()).then_some(UNVERIFIED);
        let unusable = self
            .answers
            .iter()
            .filter_map(|answer| answer.finding(fallback_hint));
        Faults {
            several_clusters,
            unusable: unusable.collect(),
        }
    }

    fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.answers
            .iter()
            .filter_map(|answer| answer.identity.as_ref())
    }

    async fn ask_again(&mut self) {
        let session = self.session;
        let slow = self
            .answers
            .iter_mut()
            .filter(|answer| answer.may_be_slow());
        join_all(slow.map(|answer| async move {
            *answer = Answer::of(session, answer.endpoint, Duration::MAX).await;
        }))
        .await;
    }

    /// An endpoint without the latest term either lags, or belongs to another cluster. A
    /// linearizable read shows which.
    async fn check_terms(&mut self, looks_healthy: bool) {
        let session = self.session;
        let limit = if looks_healthy {
            Duration::MAX
        } else {
            SHORT_TIMEOUT
        };
        let terms: Vec<_> = self
            .identities()
            .map(|it| (it.cluster_id, it.last_term()))
            .collect();
        let is_decided = several_clusters(self.identities()).is_some();
        let is_doubtful = |it: &Identity| {
            if !it.has_leader {
                return looks_healthy && !is_decided;
            }
            terms
                .iter()
                .any(|(id, term)| *id == it.cluster_id && *term > it.last_term())
        };

        let doubtful = self
            .answers
            .iter_mut()
            .filter(|answer| answer.identity.as_ref().is_some_and(is_doubtful));
        join_all(doubtful.map(|answer| async move {
            answer.error = answer.read_serving_term(session, limit).await.err();
        }))
        .await;
    }
}

impl<'a> Answer<'a> {
    async fn of(session: &Session, endpoint: &'a str, limit: Duration) -> Answer<'a> {
        let mut answer = Answer {
            endpoint,
            identity: None,
            error: None,
        };
        answer.error = answer.identify(session, limit).await.err();
        answer
    }

    /// Each endpoint gets its own client, because a token is valid in only one cluster.
    fn connect(&self, session: &Session, limit: Duration) -> Result<Client, Error> {
        session.global.connect_for_diagnosis(Config {
            endpoints: vec![self.endpoint.to_owned()],
            request_timeout: session.config.request_timeout.min(limit),
            ..session.config.clone()
        })
    }

    /// Keeps the cluster ID even if the later requests fail.
    async fn identify(&mut self, session: &Session, limit: Duration) -> Result<(), Error> {
        let client = self.connect(session, limit)?;
        let status = client.status(self.endpoint).await?;
        let header = status.header.unwrap_or_default();
        let identity = self.identity.insert(Identity {
            endpoint: self.endpoint.to_owned(),
            cluster_id: header.cluster_id,
            revision: header.revision,
            has_leader: status.leader != 0,
            ..Identity::default()
        });

        let documents = tokio::try_join!(
            fetch_document(&client, "v1/cluster"),
            fetch_document(&client, "v1/cluster/evidence")
        );
        let (report, evidence) = match documents {
            Err(Error::Rejected {
                code: Code::Unimplemented,
                ..
            }) => return Ok(()),
            documents => documents?,
        };
        identity.is_standby = matches!(
            report["standby"]["state"].as_str(),
            Some("seeding" | "following")
        );
        identity.term_ids = term_ids(&evidence, header.member_id);
        Ok(())
    }

    async fn read_serving_term(&mut self, session: &Session, limit: Duration) -> Result<(), Error> {
        let members = self.connect(session, limit)?.member_list(true).await?;
        if let Some(identity) = &mut self.identity {
            identity.serving_term = members.header.map(|header| header.raft_term);
        }
        Ok(())
    }

    fn may_be_slow(&self) -> bool {
        matches!(&self.error, Some(Error::Timeout { message } | Error::NoQuorum { message }) if connection_hint(message).is_none())
    }

    /// Errors other than a failed connection are reported only with a `fallback_hint`.
    fn finding(&self, fallback_hint: Option<&'static str>) -> Option<(String, Finding)> {
        let endpoint = self.endpoint;
        let why = error_reason(endpoint, self.error.as_ref()?);
        let hint = connection_hint(&why).or(fallback_hint)?;

        let mut finding = Finding::default();
        finding.code = "endpoint-fails".to_owned();
        finding.problem.severity = "warning".to_owned();
        finding.problem.text = format!("This client cannot use {endpoint}: {why}");
        finding.problem.fix = format!("Hint: {hint}.");
        Some((endpoint.to_owned(), finding))
    }
}

/// Reads a member's log summary, which lists each term as `[term, first index, ID or 0, revision]`.
fn term_ids(evidence: &Value, member_id: u64) -> BTreeMap<u64, u64> {
    let summary = &evidence["evidence"][format!("{member_id:x}")]["seen"]["log"]["log"];
    let terms = summary["terms"].as_array().into_iter().flatten();
    terms
        .filter_map(|term| term[0].as_u64().zip(term[2].as_u64()))
        .filter(|(_, id)| *id != 0)
        .collect()
}
