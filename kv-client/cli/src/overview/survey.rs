//! Asks each endpoint which cluster it belongs to. Only the client can find faults in its list of
//! endpoints.
//!
//! Each fault becomes a `Finding`. Clusters with the same cluster ID are told apart by the random
//! ID that each leader draws for its term.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use kv_client::{Client, Config, Error, internals::fetch_document};
use kv_proto::diagnosis::Finding;
use serde_json::Value;
use tonic::Code;

use super::identity::{EndpointIdentity, detect_multiple_clusters};
use crate::{commands::Session, endpoints::error_reason, hints::connection_hint};

/// Keeps a failed endpoint from delaying the output of `status`.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// A probe's timeout can only shorten the command timeout, so this value leaves that unchanged.
const FULL_TIMEOUT: Duration = Duration::MAX;

const UNVERIFIED_HINT: &str =
    "it may belong to another cluster; run status with only this endpoint";

/// The responses of all endpoints.
pub(super) struct EndpointSurvey<'a> {
    session: &'a Session,
    probes: Vec<EndpointProbe<'a>>,
}

/// The result of querying one endpoint. Its identity can be known even if a later request failed.
struct EndpointProbe<'a> {
    endpoint: &'a str,
    identity: Option<EndpointIdentity>,
    error: Option<Error>,
}

/// What is wrong with the endpoints.
pub(super) struct EndpointFaults {
    pub(super) multiple_clusters: Option<Finding>,
    /// Each endpoint that cannot be used, with its finding.
    pub(super) unusable: Vec<(String, Finding)>,
}

impl<'a> EndpointSurvey<'a> {
    /// Asks all endpoints, unless there is only one.
    pub(super) async fn start(session: &'a Session) -> EndpointSurvey<'a> {
        if session.endpoints.len() <= 1 {
            return EndpointSurvey {
                session,
                probes: Vec::new(),
            };
        }

        let endpoints = session.endpoints.iter();
        let probes = join_all(
            endpoints.map(|endpoint| EndpointProbe::run(session, endpoint, SHORT_TIMEOUT)),
        )
        .await;
        EndpointSurvey { session, probes }
    }

    /// Compares the endpoints. If the cluster `looks_healthy`, slow endpoints get the full command
    /// timeout, and each one that cannot be verified is reported. Otherwise only connection errors
    /// are reported, because the cluster's own findings explain the others.
    pub(super) async fn finish(mut self, looks_healthy: bool) -> EndpointFaults {
        if looks_healthy {
            self.retry_slow_endpoints().await;
        }
        self.verify_lagging_endpoints(looks_healthy).await;

        let multiple_clusters = detect_multiple_clusters(self.identities());
        // Errors other than a failed connection are reported only if no other finding explains
        // them.
        let fallback_hint =
            (looks_healthy && multiple_clusters.is_none()).then_some(UNVERIFIED_HINT);
        let unusable = self
            .probes
            .iter()
            .filter_map(|probe| probe.finding(fallback_hint));

        EndpointFaults {
            multiple_clusters,
            unusable: unusable.collect(),
        }
    }

    fn identities(&self) -> impl Iterator<Item = &EndpointIdentity> {
        self.probes
            .iter()
            .filter_map(|probe| probe.identity.as_ref())
    }

    /// Probes the endpoints again that may only have needed more time, with the whole command
    /// timeout.
    async fn retry_slow_endpoints(&mut self) {
        let session = self.session;
        let slow = self.probes.iter_mut().filter(|probe| probe.may_be_slow());

        join_all(slow.map(|probe| async move {
            *probe = EndpointProbe::run(session, probe.endpoint, FULL_TIMEOUT).await;
        }))
        .await;
    }

    /// An endpoint without the latest term either lags, or belongs to another cluster. A
    /// linearizable read shows which.
    async fn verify_lagging_endpoints(&mut self, looks_healthy: bool) {
        let session = self.session;
        let timeout = if looks_healthy {
            FULL_TIMEOUT
        } else {
            SHORT_TIMEOUT
        };

        let last_terms: Vec<_> = self
            .identities()
            .map(|identity| (identity.cluster_id, identity.last_term()))
            .collect();
        let has_multiple_clusters = detect_multiple_clusters(self.identities()).is_some();
        let needs_check = |identity: &EndpointIdentity| {
            // Without a leader, the read is expected to fail. It is made only to report that
            // failure when nothing else explains it.
            if !identity.has_leader {
                return looks_healthy && !has_multiple_clusters;
            }
            // Another endpoint with the same cluster ID has a later term.
            last_terms
                .iter()
                .any(|(id, term)| *id == identity.cluster_id && *term > identity.last_term())
        };

        let unverified = self
            .probes
            .iter_mut()
            .filter(|probe| probe.identity.as_ref().is_some_and(needs_check));
        join_all(unverified.map(|probe| async move {
            probe.error = probe.read_serving_term(session, timeout).await.err();
        }))
        .await;
    }
}

impl<'a> EndpointProbe<'a> {
    async fn run(session: &Session, endpoint: &'a str, timeout: Duration) -> EndpointProbe<'a> {
        let mut probe = EndpointProbe {
            endpoint,
            identity: None,
            error: None,
        };
        probe.error = probe.identify(session, timeout).await.err();
        probe
    }

    /// Each endpoint gets its own client, because a token is valid in only one cluster.
    fn connect(&self, session: &Session, timeout: Duration) -> Result<Client, Error> {
        // This kind of client can log in without a leader.
        session.global.connect_for_diagnosis(Config {
            endpoints: vec![self.endpoint.to_owned()],
            request_timeout: session.config.request_timeout.min(timeout),
            ..session.config.clone()
        })
    }

    /// Fills in `self.identity`. The part from the endpoint's status, including the cluster ID, is
    /// kept even if the later requests fail.
    async fn identify(&mut self, session: &Session, timeout: Duration) -> Result<(), Error> {
        let client = self.connect(session, timeout)?;
        let status = client.status(self.endpoint).await?;
        let header = status.header.unwrap_or_default();
        let identity = self.identity.insert(EndpointIdentity {
            endpoint: self.endpoint.to_owned(),
            cluster_id: header.cluster_id,
            revision: header.revision,
            has_leader: status.leader != 0,
            ..EndpointIdentity::default()
        });

        let documents = tokio::try_join!(
            fetch_document(&client, "v1/cluster"),
            fetch_document(&client, "v1/cluster/evidence")
        );
        // etcd does not serve these documents, so its status is all that is known.
        let (report, evidence) = match documents {
            Err(Error::Rejected {
                code: Code::Unimplemented,
                ..
            }) => return Ok(()),
            documents => documents?,
        };

        // A standby is `seeding` while it copies a full backup, and `following` afterwards.
        identity.is_standby = matches!(
            report["standby"]["state"].as_str(),
            Some("seeding" | "following")
        );
        identity.term_ids = term_ids(&evidence, header.member_id);
        Ok(())
    }

    /// Records the term in which the endpoint serves a linearizable read.
    async fn read_serving_term(
        &mut self,
        session: &Session,
        timeout: Duration,
    ) -> Result<(), Error> {
        let linearizable = true;
        let members = self
            .connect(session, timeout)?
            .member_list(linearizable)
            .await?;
        if let Some(identity) = &mut self.identity {
            identity.serving_term = members.header.map(|header| header.raft_term);
        }
        Ok(())
    }

    /// Whether the probe got no answer in time, without a known cause such as a refused connection.
    fn may_be_slow(&self) -> bool {
        match &self.error {
            Some(Error::Timeout { message } | Error::NoQuorum { message }) => {
                connection_hint(message).is_none()
            }
            _ => false,
        }
    }

    /// The endpoint and the finding about its error, if it has one. Errors other than a failed
    /// connection are reported only with a `fallback_hint`.
    fn finding(&self, fallback_hint: Option<&'static str>) -> Option<(String, Finding)> {
        let endpoint = self.endpoint;
        let cause = error_reason(endpoint, self.error.as_ref()?);
        let hint = connection_hint(&cause).or(fallback_hint)?;

        let mut finding = Finding::default();
        finding.code = "endpoint-fails".to_owned();
        finding.problem.severity = "warning".to_owned();
        finding.problem.text = format!("This client cannot use {endpoint}: {cause}");
        finding.problem.fix = format!("Hint: {hint}.");
        Some((endpoint.to_owned(), finding))
    }
}

/// The ID of each term in a member's log, from the document `v1/cluster/evidence`.
fn term_ids(evidence: &Value, member_id: u64) -> BTreeMap<u64, u64> {
    // `seen` holds the member's own observations.
    let summary = &evidence["evidence"][format!("{member_id:x}")]["seen"]["log"]["log"];
    // Each entry is `[term, first index, ID, revision]`, with the ID 0 if the term has none.
    let terms = summary["terms"].as_array().into_iter().flatten();
    terms
        .filter_map(|entry| entry[0].as_u64().zip(entry[2].as_u64()))
        .filter(|(_, id)| *id != 0)
        .collect()
}
