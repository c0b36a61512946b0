//! Counts elections, using metrics and status fields that Quorate and etcd have in common.

use std::fmt;
use std::time::Instant;

use anyhow::{Context, ensure};
use kv_tls::address::Address;
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Cluster, Node, RETRY_INTERVAL, SERVING_TIMEOUT};

/// Number of leader changes seen by a node.
const LEADER_CHANGES_METRIC: &str = "etcd_server_leader_changes_seen_total";

/// Elections and leader changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct ElectionCounts {
    /// Number of leader changes.
    pub(crate) leader_changes: u64,
    /// Number of terms, that is, of elections started, including unsuccessful ones.
    pub(crate) terms: u64,
}

impl ElectionCounts {
    /// The difference to earlier counts.
    pub(crate) fn since(self, before: ElectionCounts) -> ElectionCounts {
        ElectionCounts {
            leader_changes: self.leader_changes.saturating_sub(before.leader_changes),
            terms: self.terms.saturating_sub(before.terms),
        }
    }
}

impl fmt::Display for ElectionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} elections, {} leader changes",
            self.terms, self.leader_changes
        )
    }
}

impl Cluster {
    /// The elections since the nodes started. The highest count of any node is used.
    ///
    /// # Errors
    /// If a node does not respond, even after retries.
    pub(crate) async fn election_counts(&self) -> anyhow::Result<ElectionCounts> {
        let mut highest = ElectionCounts {
            leader_changes: 0,
            terms: 0,
        };

        for node in &self.nodes {
            let started = Instant::now();
            let counts = loop {
                match tokio::time::timeout(SERVING_TIMEOUT, fetch_election_counts(node))
                    .await
                    .context("no response in time")
                    .flatten()
                {
                    Ok(counts) => break counts,
                    Err(error) if started.elapsed() > SERVING_TIMEOUT => {
                        return Err(error)
                            .with_context(|| format!("cannot get the metrics of {}", node.name));
                    }
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            };

            highest.leader_changes = highest.leader_changes.max(counts.leader_changes);
            highest.terms = highest.terms.max(counts.terms);
        }
        Ok(highest)
    }
}

async fn fetch_election_counts(node: &Node) -> anyhow::Result<ElectionCounts> {
    Ok(ElectionCounts {
        leader_changes: fetch_counter(&node.client_url, LEADER_CHANGES_METRIC).await?,
        terms: node.status().await.context("no response")?.raft_term,
    })
}

/// A counter from a server's metrics; 0 if it is missing. Uses HTTP/1.0, so the response ends with
/// the connection.
async fn fetch_counter(url: &str, name: &str) -> anyhow::Result<u64> {
    let address: Address = url.parse()?;
    ensure!(address.tls == Some(false), "only plain HTTP is supported");

    let mut stream = TcpStream::connect(address.to_string()).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;

    let status = response.lines().next().unwrap_or_default();
    ensure!(
        status.contains(" 200 "),
        "the server responded with {status:?}"
    );
    parse_counter(&response, name)
}

fn parse_counter(metrics: &str, name: &str) -> anyhow::Result<u64> {
    let mut values = metrics
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value = values
        .next()
        .map_or(Ok(0.0), |value| value.trim().parse::<f64>());
    Ok(value.with_context(|| format!("{name} is not a number"))? as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_is_found_by_its_whole_name() {
        let metrics = "# TYPE changes counter\nchanges_more 7\nchanges 12\n";
        assert_eq!(parse_counter(metrics, "changes").unwrap(), 12);
        assert_eq!(parse_counter(metrics, "more").unwrap(), 0);
        assert!(parse_counter("changes many", "changes").is_err());
    }
}
