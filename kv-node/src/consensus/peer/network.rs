//! Connections to other members, at the addresses passed to [`Network::set_members`].
//!
//! Every call names its cluster and its target node, and is rejected by any other node (see
//! [`super::service`]). openraft's calls go through [`super::connection`].

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ::metrics::Counter;
use futures::{FutureExt, TryFutureExt, future::join_all};
use http::{HeaderMap, Uri};
use http_body_util::BodyExt;
use hyper_util::{
    client::legacy::connect::{HttpConnector, dns::Name},
    rt::TokioIo,
};
use kv_proto::{body::ends_with_its_last_frame, peer::peer_client::PeerClient, was_refused};
use kv_tls::{Alpn, ClientTls, Connector, Corked, Stream};
use openraft::RaftNetworkFactory;
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::watch, time::Instant};
use tonic::{
    Request, Status,
    body::Body,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use tower::{BoxError, ServiceExt, service_fn, util::BoxCloneSyncService};

use super::{
    connection::Connection,
    deadlines::{MessageSize, PeerTimeouts},
    held_followers::HeldFollowers,
    resolver::{self, CachingResolver},
    stated_versions::StatedVersions,
};
use crate::{
    consensus::raft::{
        log_store::LogExtent, promises::Promises, snapshot_transfer::transfers::SnapshotTransfers,
        term_history::TermHistory,
    },
    format::{
        self,
        types::{Member, TypeConfig},
    },
    telemetry::peers,
};

/// Header with the ID of the cluster that a call is for, in decimal.
pub(crate) const CLUSTER_HEADER: &str = "quorate-cluster-id";
/// Header with the ID of the node that a call is for, in decimal.
pub(crate) const TARGET_HEADER: &str = "quorate-target-id";
/// Header with the ID of the node that makes a call, in decimal. For metrics, and to recognize its
/// earlier streams of entries.
const SOURCE_HEADER: &str = "quorate-source-id";

/// Interval at which the names of all members are looked up.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// HTTP/2 flow-control windows. That of a stream must hold the entries sent during one round trip.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// A transport error: the call has no response.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TransportError(#[source] pub BoxError);

/// Sends calls to a peer.
pub type Transport = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, TransportError>;

/// A gRPC client of a peer.
pub(crate) type Client = PeerClient<InterceptedService<Transport, IdInterceptor>>;

/// A function that creates a lazily opened connection. The [`Connector`] holds the TLS settings.
/// Simulations pass their own function to replace the network.
pub type Dial = Arc<dyn Fn(Endpoint, Connector) -> Transport + Send + Sync>;

/// Connects over TCP, with TLS if the URL is an `https` URL.
pub fn dial(endpoint: Endpoint, connector: Connector) -> Transport {
    let resolver = service_fn(|name: Name| {
        let lookup = resolver::SYSTEM_RESOLVER
            .clone()
            .resolve(name.as_str().to_owned());
        lookup.map_ok(Vec::into_iter).boxed()
    });

    // The connector divides the connect timeout among the addresses of a host, and excludes the DNS
    // lookup from it.
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    tcp.set_nodelay(endpoint.get_tcp_nodelay());
    // Unlike a ping, the TCP user timeout distinguishes a slow link from a failed one.
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(endpoint.get_connect_timeout());

    if endpoint.uri().scheme_str() == Some("https") {
        let tls_connector = service_fn(move |url| {
            connect_tls(
                tcp.clone().oneshot(Uri::clone(&url)),
                url,
                connector.clone(),
            )
            .boxed()
        });
        return http2_transport(
            endpoint.connect_with_connector_lazy(tls_connector.map_response(coalesce_writes)),
        );
    }

    // With TLS, tonic applies the connect timeout itself. Without TLS, it must be set here.
    tcp.set_connect_timeout(endpoint.get_connect_timeout());
    // `was_never_accepted` looks for this error.
    let tcp = tcp.map_err(|error| tonic::ConnectError(error.into()));
    http2_transport(Channel::new(tcp.map_response(coalesce_writes), endpoint))
}

async fn connect_tls(
    tcp: impl Future<Output = Result<TokioIo<TcpStream>, impl Into<BoxError>>>,
    url: Uri,
    connector: Connector,
) -> Result<TokioIo<Stream>, BoxError> {
    let tls = connector
        .tls
        .ok_or_else(|| format!("{url}: no certificates are configured for https"))?;
    let stream = tcp.await.map_err(Into::into)?.into_inner();
    let name = connector.server_name.as_deref().unwrap_or(url_host(&url));
    let stream = tls.connect(stream, name, connector.alpn).await?;
    Ok(TokioIo::new(Stream::Tls(Box::new(stream))))
}

pub(crate) fn url_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Wraps a stream in [`Corked`], which combines small writes.
fn coalesce_writes<S>(stream: TokioIo<S>) -> TokioIo<Corked<S>> {
    TokioIo::new(Corked::new(stream.into_inner()))
}

/// Sends calls through a tonic channel.
pub fn http2_transport(channel: Channel) -> Transport {
    // `ends_with_its_last_frame` saves the empty HTTP/2 frame that would otherwise end a request.
    let service = channel
        .map_request(|request: http::Request<Body>| request.map(ends_with_its_last_frame))
        .map_err(|error| TransportError(error.into()));
    BoxCloneSyncService::new(service)
}

/// The ID of the calling member, if the headers contain it.
pub(crate) fn caller_id(headers: &HeaderMap) -> Option<u64> {
    headers.get(SOURCE_HEADER)?.to_str().ok()?.parse().ok()
}

/// Counts the bytes that are sent to a member in calls, and those received in the responses.
fn with_traffic_metrics(service: Transport, member: u64) -> Transport {
    let Some(traffic) = peers::traffic_counters(member) else {
        return service;
    };
    let received = traffic.received.clone();
    let service = service
        // Holding `traffic` keeps the member's counters for as long as the connection exists.
        .map_request(move |request: http::Request<Body>| {
            request.map(|body| count_body_bytes(body, traffic.sent.clone()))
        })
        .map_response(move |response: http::Response<Body>| {
            response.map(|body| count_body_bytes(body, received.clone()))
        });
    BoxCloneSyncService::new(service)
}

fn count_body_bytes(body: Body, counter: Counter) -> Body {
    Body::new(body.map_frame(move |frame| {
        if let Some(data) = frame.data_ref() {
            counter.increment(data.len() as u64);
        }
        frame
    }))
}

/// Adds the IDs of the cluster, the calling node and the target node to every call.
#[derive(Clone)]
pub struct IdInterceptor {
    cluster: MetadataValue<Ascii>,
    source: MetadataValue<Ascii>,
    target: MetadataValue<Ascii>,
}

impl Interceptor for IdInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let headers = request.metadata_mut();
        headers.insert(CLUSTER_HEADER, self.cluster.clone());
        headers.insert(SOURCE_HEADER, self.source.clone());
        headers.insert(TARGET_HEADER, self.target.clone());
        Ok(request)
    }
}

/// Creates connections to peers, and keeps those for forwarded requests.
#[derive(Clone)]
pub struct Network {
    cluster_id: u64,
    node_id: u64,
    dial: Dial,
    tls: Option<ClientTls>,
    timeouts: PeerTimeouts,
    address_book: Arc<Mutex<AddressBook>>,
    /// The connections that stay open, by node ID, with the address they were created for.
    shared_transports: Arc<Mutex<BTreeMap<u64, (String, Transport)>>>,
    transfers: SnapshotTransfers,
    promises: Promises,
    history: TermHistory,
    /// How long the latest heartbeat to each follower took, while this node leads.
    round_trips: Arc<Mutex<BTreeMap<u64, Duration>>>,
    log_extent: Arc<watch::Sender<LogExtent>>,
    held_followers: HeldFollowers,
    stated_versions: StatedVersions,
}

/// The members as last seen by this node. openraft keeps using an existing connection when a
/// member's address changes, so each connection checks the address here before it is used.
#[derive(Default)]
struct AddressBook {
    members: BTreeMap<u64, Member>,
    voters: BTreeSet<u64>,
    discovered: BTreeMap<u64, DiscoveredUrls>,
}

/// The addresses where a member was found, if the membership lists different ones. They are needed
/// when all members move at once, because then there is no leader to update the membership.
struct DiscoveredUrls {
    /// The addresses in the membership at the time of the discovery.
    listed: Vec<String>,
    actual: Vec<String>,
}

impl AddressBook {
    /// Returns a copy of `member` whose `peer_urls` are the addresses to call: those where it was
    /// discovered, unless its addresses in the membership have been updated since.
    fn with_current_urls(&self, id: u64, member: &Member) -> Member {
        // `addresses` returns the peer URLs or, after a client has replaced them, the former ones
        // until the node has been found at the new ones.
        let discovered = self
            .discovered
            .get(&id)
            .filter(|discovered| discovered.listed == member.addresses());
        Member {
            peer_urls: discovered
                .map_or(member.addresses(), |discovered| &discovered.actual)
                .to_vec(),
            former_peer_urls: Vec::new(),
            ..member.clone()
        }
    }
}

impl Network {
    /// Creates the network of a node in the given cluster.
    pub fn new(cluster_id: u64, node_id: u64, dial: Dial, tls: Option<ClientTls>) -> Network {
        Network {
            cluster_id,
            node_id,
            dial,
            tls,
            // The shortest timeouts apply until `with_election_timeout` is called.
            timeouts: PeerTimeouts::from_election_timeout(Duration::ZERO),
            address_book: Arc::default(),
            shared_transports: Arc::default(),
            transfers: SnapshotTransfers::default(),
            promises: Promises::default(),
            history: TermHistory::default(),
            round_trips: Arc::default(),
            log_extent: Arc::default(),
            held_followers: HeldFollowers::default(),
            stated_versions: StatedVersions::default(),
        }
    }

    /// Derives the timeouts from the election timeout.
    pub(crate) fn with_election_timeout(mut self, election_timeout: Duration) -> Network {
        self.timeouts = PeerTimeouts::from_election_timeout(election_timeout);
        self
    }

    /// Sets the term history that calls carry to detect forks.
    pub(crate) fn with_history(mut self, history: TermHistory) -> Network {
        self.history = history;
        self
    }

    /// The terms of this node's log.
    pub(crate) fn history(&self) -> &TermHistory {
        &self.history
    }

    pub(crate) fn timeouts(&self) -> PeerTimeouts {
        self.timeouts
    }

    /// The channel that publishes how far this node's log is appended and committed, and how far it
    /// must be purged.
    pub(crate) fn log_extent(&self) -> &Arc<watch::Sender<LogExtent>> {
        &self.log_extent
    }

    /// The followers that get no entries, because their release cannot read them.
    pub(crate) fn held_followers(&self) -> &HeldFollowers {
        &self.held_followers
    }

    /// The versions of the protocol that the followers of this node have stated.
    pub(crate) fn stated_versions(&self) -> &StatedVersions {
        &self.stated_versions
    }

    /// The snapshots being sent to other nodes.
    pub(crate) fn snapshot_transfers(&self) -> &SnapshotTransfers {
        &self.transfers
    }

    /// The votes and entries that other members have acknowledged to this node.
    pub(crate) fn promises(&self) -> &Promises {
        &self.promises
    }

    /// Records a heartbeat: its round trip, if it was answered.
    pub(super) fn record_heartbeat(&self, target: u64, round_trip: Option<Duration>) {
        peers::record_heartbeat(target, round_trip);
        if let Some(round_trip) = round_trip {
            self.round_trips.lock().insert(target, round_trip);
        }
    }

    /// The round trips of the latest heartbeats that this node sent as the leader, by follower.
    pub(crate) fn round_trips(&self) -> BTreeMap<u64, Duration> {
        self.round_trips.lock().clone()
    }

    /// Updates the addresses of the members and the set of voters.
    pub fn set_members(&self, members: BTreeMap<u64, Member>, voters: BTreeSet<u64>) {
        self.shared_transports
            .lock()
            .retain(|id, _| members.contains_key(id));
        self.round_trips
            .lock()
            .retain(|id, _| members.contains_key(id));
        peers::forget_former_members(|id| members.contains_key(&id));

        let mut address_book = self.address_book.lock();
        address_book.discovered.retain(|id, discovered| {
            members
                .get(id)
                .is_some_and(|member| member.addresses() == discovered.listed)
        });
        address_book.members = members;
        address_book.voters = voters;
    }

    /// Periodically resolves the host names of the other members. Followers need each other's
    /// addresses only once the leader is gone, and the name server may be gone with it.
    pub(crate) async fn refresh_dns_cache(self, resolver: Arc<CachingResolver>) {
        let mut previous_hosts = BTreeSet::new();
        let mut next_refresh = Instant::now();
        loop {
            let hosts = self.host_names();
            if hosts != previous_hosts || next_refresh <= Instant::now() {
                next_refresh = Instant::now() + DNS_REFRESH_INTERVAL;
                // Errors are reported when a connection needs the name.
                join_all(
                    hosts
                        .iter()
                        .map(|host| resolver.clone().resolve(host.clone())),
                )
                .await;
                previous_hosts = hosts;
            }
            // Wake more often than names are refreshed, so that a new host is resolved soon.
            tokio::time::sleep(DNS_REFRESH_INTERVAL / 10).await;
        }
    }

    /// The host names at which the other members are called, without IP addresses.
    fn host_names(&self) -> BTreeSet<String> {
        let address_book = self.address_book.lock();
        let others = address_book
            .members
            .iter()
            .filter(|(id, _)| **id != self.node_id);
        let urls = others.filter_map(|(id, member)| {
            address_book
                .with_current_urls(*id, member)
                .peer_urls
                .first()?
                .parse()
                .ok()
        });
        urls.map(|url: Uri| url_host(&url).to_owned())
            .filter(|host| host.parse::<IpAddr>().is_err())
            .collect()
    }

    /// Records that a member responds at these addresses, even if the membership lists others.
    pub fn record_discovered_urls(&self, id: u64, peer_urls: Vec<String>) {
        let mut address_book = self.address_book.lock();
        let Some(member) = address_book.members.get(&id) else {
            return;
        };

        let listed = member.addresses().to_vec();
        // Only the first URL is called, so the member is where the membership expects it.
        if listed.first() == peer_urls.first() {
            address_book.discovered.remove(&id);
            return;
        }
        if address_book
            .discovered
            .get(&id)
            .is_some_and(|discovered| discovered.actual == peer_urls)
        {
            return;
        }

        tracing::info!(
            member_id = format!("{id:x}"),
            name = member.name,
            at = peer_urls.join(","),
            "found a member at another address"
        );
        address_book.discovered.insert(
            id,
            DiscoveredUrls {
                listed,
                actual: peer_urls,
            },
        );
    }

    /// The member, if its addresses differ from `peer_urls`.
    pub(super) fn member_with_changed_urls(&self, id: u64, peer_urls: &[String]) -> Option<Member> {
        let address_book = self.address_book.lock();
        let member = address_book.with_current_urls(id, address_book.members.get(&id)?);
        (member.peer_urls != peer_urls).then_some(member)
    }

    /// Whether a member is a voter.
    pub(super) fn is_voter(&self, id: u64) -> bool {
        self.address_book.lock().voters.contains(&id)
    }

    /// The number of voters.
    pub(crate) fn voter_count(&self) -> usize {
        self.address_book.lock().voters.len()
    }

    /// Creates a client with its own connection, which is opened by the first call.
    ///
    /// # Errors
    /// If the member has no usable peer URL.
    pub fn connect(&self, target: u64, member: &Member) -> Result<Client, Status> {
        Ok(self.client(target, self.transport(target, member, MessageSize::Any)?))
    }

    /// A client that sends its calls to `target` through `transport`.
    pub(super) fn client(&self, target: u64, transport: Transport) -> Client {
        let interceptor = IdInterceptor {
            cluster: self.cluster_id.into(),
            source: self.node_id.into(),
            target: target.into(),
        };
        PeerClient::with_interceptor(transport, interceptor)
            // One response can hold the results of many forwarded requests. The size of each is
            // limited, but not their number.
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(format::MAX_FRAME_BYTES)
    }

    /// Like [`Network::connect`], for any service of the peer port. `message_size` determines the
    /// ping timeout of the connection.
    pub(crate) fn transport(
        &self,
        target: u64,
        member: &Member,
        message_size: MessageSize,
    ) -> Result<Transport, Status> {
        let url = self.peer_url(target, member);
        let url = url.ok_or_else(|| Status::unavailable("the peer has no address yet"))?;
        Ok(with_traffic_metrics(
            self.unmetered_transport(&url, message_size)?,
            target,
        ))
    }

    /// The peer URL at which a member is called.
    pub(crate) fn peer_url(&self, id: u64, member: &Member) -> Option<String> {
        self.address_book
            .lock()
            .with_current_urls(id, member)
            .peer_urls
            .into_iter()
            .next()
    }

    /// The TLS configuration for `https` URLs.
    pub(crate) fn tls(&self) -> Option<&ClientTls> {
        self.tls.as_ref()
    }

    /// Creates a connection whose traffic is not counted in the metrics.
    pub(crate) fn unmetered_transport(
        &self,
        url: &str,
        message_size: MessageSize,
    ) -> Result<Transport, Status> {
        let endpoint = Endpoint::from_shared(url.to_owned())
            .map_err(|error| Status::unavailable(format!("peer URL {url}: {error}")))?
            .connect_timeout(self.timeouts.connect())
            .tcp_nodelay(true)
            .http2_keep_alive_interval(self.timeouts.ping_interval())
            .keep_alive_timeout(self.timeouts.ping(message_size))
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);

        let connector = Connector {
            tls: self.tls.clone(),
            alpn: Alpn::Http2,
            server_name: None,
        };
        Ok((self.dial)(endpoint, connector))
    }

    /// The shared client for forwarding requests to `target`.
    ///
    /// # Errors
    /// See [`Network::connect`].
    pub fn forwarding_client(&self, target: u64, member: &Member) -> Result<Client, Status> {
        Ok(self.client(target, self.shared_transport(target, member)?))
    }

    /// The connection to `target` that stays open.
    pub(crate) fn shared_transport(
        &self,
        target: u64,
        member: &Member,
    ) -> Result<Transport, Status> {
        let member = self.address_book.lock().with_current_urls(target, member);
        let url = member.peer_urls.first().cloned().unwrap_or_default();

        let mut shared = self.shared_transports.lock();
        if let Some((cached_url, transport)) = shared.get(&target)
            && *cached_url == url
        {
            return Ok(transport.clone());
        }

        let transport = self.transport(target, &member, MessageSize::Any)?;
        shared.insert(target, (url, transport.clone()));
        Ok(transport)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection::new(self.clone(), target, node)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection::for_heartbeats(self.clone(), target, node)
    }
}

/// Whether `error` is the timeout of a TLS connection attempt, which tonic does not wrap in a
/// [`tonic::ConnectError`]. The cause is checked because open connections can also fail with
/// `ErrorKind::TimedOut`.
fn is_connect_timeout(error: &io::Error) -> bool {
    error
        .get_ref()
        .is_some_and(|cause| cause.is::<tokio::time::error::Elapsed>())
}

/// Whether a call was certainly not executed, because it was never sent or was refused.
pub fn was_never_accepted(status: &Status) -> bool {
    // Refused here means that the HTTP/2 server has stated that it did not process the stream.
    if was_refused(status) {
        return true;
    }

    let mut source = status.source();
    while let Some(error) = source {
        // `is_canceled`: the connection was closed before the request was sent.
        if error.is::<tonic::ConnectError>()
            || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref().is_some_and(is_connect_timeout)
        {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
pub(super) mod tests {
    use std::convert::Infallible;

    use hyper::{server::conn::http2, service::service_fn};
    use hyper_util::rt::TokioExecutor;
    use kv_proto::peer::ReadIndexRequest;
    use tokio::sync::Notify;

    use super::*;

    /// Nothing listens on this port, and the system never assigns it.
    pub(crate) const CLOSED_PORT: &str = "http://127.0.0.1:1";

    pub(crate) fn plaintext_network() -> Network {
        let cluster_id = 1;
        let node_id = 1;
        let tls = None;
        Network::new(cluster_id, node_id, Arc::new(dial), tls)
    }

    /// Nothing listens at the address, so the call can safely be retried on another node. The same
    /// applies to repeated attempts.
    #[tokio::test]
    async fn a_call_is_not_executed_if_its_connection_is_refused() {
        let network = plaintext_network();
        let member = Member {
            peer_urls: vec![CLOSED_PORT.to_owned()],
            ..Member::default()
        };
        let mut client = network.connect(2, &member).unwrap();

        for _ in 0..3 {
            let status = client.read_index(ReadIndexRequest {}).await.unwrap_err();
            assert!(was_never_accepted(&status), "{status:?}");
        }
    }

    /// The peer receives the call and then closes the connection, so the call may have been
    /// executed.
    #[tokio::test]
    async fn a_call_may_be_executed_if_its_connection_breaks() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let closing = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let called = Notify::new();
            let service = service_fn(|_| {
                called.notify_one();
                std::future::pending::<Result<http::Response<Body>, Infallible>>()
            });
            let server = http2::Builder::new(TokioExecutor::new());
            let serving = server.serve_connection(TokioIo::new(stream), service);
            tokio::select! { _ = serving => panic!("the client disconnected"), () = called.notified() => {} }
        });

        let network = plaintext_network();
        let member = Member {
            peer_urls: vec![format!("http://127.0.0.1:{port}")],
            ..Member::default()
        };
        let mut client = network.connect(2, &member).unwrap();

        let status = client.read_index(ReadIndexRequest {}).await.unwrap_err();
        closing.await.unwrap();
        assert!(!was_never_accepted(&status), "{status:?}");
    }

    #[test]
    fn the_round_trip_of_a_removed_member_is_dropped() {
        let network = plaintext_network();
        network.record_heartbeat(2, Some(Duration::ZERO));
        network.record_heartbeat(3, Some(Duration::ZERO));

        network.set_members([(2, Member::default())].into(), [2].into());
        assert_eq!(network.round_trips(), BTreeMap::from([(2, Duration::ZERO)]));
    }
}
