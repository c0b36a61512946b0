//! The cluster's member list, and which of its addresses the balancer can use.
//!
//! The seeds are the node addresses that the balancer was started with. Their type `Seed`, a host
//! and a port, also holds the URLs that members advertise.

use std::net::SocketAddr;
use std::time::Duration;

use kv_proto::etcdserverpb::cluster_client::ClusterClient;
use kv_proto::etcdserverpb::{MemberListRequest, MemberListResponse, ResponseHeader};
use tonic::transport::Channel;

use crate::upstream::Dialer;
use crate::upstream::login::Login;
use crate::upstream::seed::Seed;

/// etcd's client port, for client URLs without one.
const CLIENT_PORT: u16 = 2379;
/// Maximum number of members read from a response.
const MEMBERS_MAX: usize = 64;
/// Maximum number of client URLs read per member.
const URLS_MAX: usize = 8;
/// Number of characters of a name that are shown.
const NAME_CHARS_MAX: usize = 128;

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    /// The member's id.
    pub id: u64,
    /// The member's name; empty until it has started.
    pub name: String,
    /// The client URLs that it advertises.
    pub urls: Vec<Seed>,
}

/// A node that is asked for the member list. Its connection is reused.
#[derive(Debug)]
pub(crate) struct MemberSource {
    /// The node.
    pub addr: SocketAddr,
    channel: Channel,
}

impl MemberSource {
    /// A source that connects to the node with its first request. `None` if the node's address does
    /// not form a valid URL.
    #[must_use]
    pub(crate) fn new(dialer: &Dialer, timeout: Duration) -> Option<Self> {
        Some(MemberSource {
            addr: dialer.addr,
            channel: dialer.grpc_channel(timeout)?,
        })
    }

    /// Returns the id of the cluster (0 if not reported) and its members, as known to this node.
    /// This works without a leader.
    ///
    /// # Errors
    /// The node's status.
    pub(crate) async fn fetch_members(
        &self,
        login: &Login,
    ) -> Result<(u64, Vec<Member>), Box<tonic::Status>> {
        let response = login.fetch_members(&self.channel).await?;
        let cluster_id = response.header.map_or(0, |header| header.cluster_id);
        Ok((cluster_id, parse_members(&response)))
    }

    /// Like [`MemberSource::fetch_members`], but without a login, which would need a quorum. The
    /// header has the node's own ids. `None` if the request fails.
    pub(crate) async fn fetch_members_without_login(self) -> Option<(ResponseHeader, Vec<Member>)> {
        let request = MemberListRequest {
            linearizable: false,
        };
        let response = ClusterClient::new(self.channel).member_list(request).await;
        let response = response.ok()?.into_inner();
        Some((response.header?, parse_members(&response)))
    }
}

fn parse_members(response: &MemberListResponse) -> Vec<Member> {
    let members = response.members.iter().take(MEMBERS_MAX);
    members
        .map(|member| Member {
            id: member.id,
            name: member.name.chars().take(NAME_CHARS_MAX).collect(),
            urls: usable_urls(&member.client_ur_ls),
        })
        .collect()
}

/// The client URLs that the balancer can use.
fn usable_urls(urls: &[String]) -> Vec<Seed> {
    let parsed = urls
        .iter()
        .take(URLS_MAX)
        .filter_map(|url| Seed::parse(url, CLIENT_PORT).ok());
    parsed.collect()
}

/// Whether an advertised address can belong to a member, as seen from this machine.
///
/// `0.0.0.0`, multicast addresses and the balancer's own listeners cannot. Loopback addresses can
/// only if the seeds use them too, because then everything runs on one machine. Otherwise they
/// would lead back to the balancer's own container.
#[must_use]
pub(crate) fn can_be_member_addr(
    addr: SocketAddr,
    seeds_on_loopback: bool,
    listen_addrs: &[SocketAddr],
) -> bool {
    let ip = addr.ip().to_canonical();
    !ip.is_unspecified()
        && !ip.is_multicast()
        && !is_balancer_addr(addr, listen_addrs)
        && (!ip.is_loopback() || seeds_on_loopback)
}

/// Whether an address belongs to one of the balancer's own listeners.
#[must_use]
pub(crate) fn is_balancer_addr(addr: SocketAddr, listen_addrs: &[SocketAddr]) -> bool {
    let ip = addr.ip().to_canonical();
    listen_addrs.iter().any(|listener| {
        let matches_wildcard =
            listener.ip().is_unspecified() && (ip.is_loopback() || ip.is_unspecified());
        listener.port() == addr.port() && (matches_wildcard || listener.ip().to_canonical() == ip)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_urls_are_left_out() {
        let urls = [
            "http://n1:2379",
            "https://n1:2379",
            "unix://x",
            "",
            "http://n1",
            "http://:1",
        ];
        let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();

        let usable: Vec<String> = usable_urls(&urls).iter().map(ToString::to_string).collect();
        assert_eq!(usable, ["n1:2379", "https://n1:2379", "n1:2379"]);
    }

    #[test]
    fn unusable_addresses_are_left_out() {
        let listen_addrs: Vec<SocketAddr> = ["0.0.0.0:2379", "127.0.0.1:8080", "10.1.1.1:8404"]
            .map(|a| a.parse().unwrap())
            .into();

        for (addr, seeds_on_loopback, expected) in [
            ("0.0.0.0:12379", true, false),
            ("[::]:12379", true, false),
            ("127.0.0.1:12379", false, false),
            ("127.0.0.1:12379", true, true),
            ("[::1]:12379", false, false),
            ("127.0.0.1:2379", true, false),
            ("127.0.0.1:8080", true, false),
            ("10.1.1.1:8404", false, false),
            ("10.1.1.2:2379", false, true),
        ] {
            assert_eq!(
                can_be_member_addr(addr.parse().unwrap(), seeds_on_loopback, &listen_addrs),
                expected,
                "{addr}"
            );
        }
    }
}
