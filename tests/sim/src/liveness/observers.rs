//! A writer, a reader and a watch on every member, and clients that renew a short lease, a long one
//! and one that does not exist. Requests go out at a fixed rate, whether or not earlier ones were
//! answered.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use kv_node::Transport;
use kv_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use parking_lot::Mutex;
use quorate_checkers::{
    history::{Keys, Reply, Request},
    wire::key_and_range_end,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tonic::{Status, Streaming, body::Body, metadata::MetadataValue};
use tower::ServiceExt;

use super::availability::{Observations, REQUEST_INTERVAL, SHORT_TTL, Sample, SampleResponse};
use crate::{
    net::{FIRST_CLIENT_HOST, Host, Net},
    wire::call as send_request,
};

/// The host of the observers.
const CLIENT_HOST: Host = FIRST_CLIENT_HOST + 700;
const PREFIX: &str = "p/";
/// Large enough to need several packets.
const VALUE_BYTES: usize = 3000;
const LARGE_VALUE_BYTES: usize = 1_000_000;
const LARGE_WRITE_INTERVAL: Duration = Duration::from_secs(3);
const LONG_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// The first lease ID, above those of all other clients.
const FIRST_LEASE: i64 = 700 << 32;
/// All members renew this lease, which is long, and the next, which is never granted.
const LONG_LEASE: i64 = 701 << 32;
const MISSING_LEASE: i64 = LONG_LEASE + 1;

pub(super) struct Observers {
    members: Vec<MemberObserver>,
    tasks: JoinSet<()>,
}

/// The clients of one member.
#[derive(Clone)]
struct MemberObserver {
    transport: Transport,
    /// Whether the watch is opened with etcd's `hasleader` option. Every second member uses it, so
    /// that both kinds of watch are checked.
    requires_leader: bool,
    observations: Arc<Mutex<Observations>>,
}

impl Observers {
    /// With `writes_large_values`, the members also take turns at writing 1 MB.
    pub(super) async fn start(
        net: &Arc<Net>,
        nodes: usize,
        writes_large_values: bool,
    ) -> Result<Observers, Status> {
        let members: Vec<MemberObserver> = (0..nodes)
            .map(|node| MemberObserver {
                transport: net.client(CLIENT_HOST, node),
                requires_leader: node % 2 == 0,
                observations: Arc::default(),
            })
            .collect();

        members[0].grant_lease(LONG_LEASE, LONG_TTL).await?;

        let mut tasks = JoinSet::new();
        for (member, lease) in members.iter().zip(FIRST_LEASE..) {
            member.grant_lease(lease, SHORT_TTL).await?;

            let key = format!("{PREFIX}{lease}");
            tasks.spawn(
                member
                    .clone()
                    .send_periodically(put_request(key.clone(), VALUE_BYTES), |observations| {
                        &mut observations.writes
                    }),
            );
            tasks.spawn(
                member
                    .clone()
                    .send_periodically(read_request(key), |observations| &mut observations.reads),
            );
            for lease in [lease, LONG_LEASE, MISSING_LEASE] {
                tasks.spawn(member.clone().keep_lease_alive(lease));
            }
            tasks.spawn(
                member
                    .clone()
                    .record_watch_events(member.open_watch().await?),
            );
        }

        if writes_large_values {
            tasks.spawn(write_large_values(members.clone()));
        }
        Ok(Observers { members, tasks })
    }

    /// Stops the clients, probes each member's readiness, and returns what was observed at each.
    pub(super) async fn finish(mut self) -> Vec<Observations> {
        self.tasks.shutdown().await;

        let mut observations = Vec::new();
        for member in &self.members {
            let may_watch_be_silent =
                !member.requires_leader && !member.is_probe_ok("/readyz/leader").await;
            let read = read_request(PREFIX.to_owned());
            // Readiness is probed again after a failed read, because the leader may change during
            // the read.
            let is_wrongly_ready = member.is_probe_ok("/readyz").await
                && send_request(member.transport.clone(), &read).await.is_err()
                && member.is_probe_ok("/readyz").await;
            observations.push(Observations {
                is_wrongly_ready,
                may_watch_be_silent,
                ..member.observations.lock().clone()
            });
        }
        observations
    }
}

impl MemberObserver {
    /// Sends `request` at a fixed rate, and records each outcome in the list that `select_samples`
    /// returns.
    async fn send_periodically(
        self,
        request: Request,
        select_samples: fn(&mut Observations) -> &mut Vec<Sample>,
    ) {
        let mut pending = JoinSet::new();
        let mut sample_index = 0;
        loop {
            let sent_at = Instant::now();
            select_samples(&mut self.observations.lock()).push(Sample {
                sent_at,
                response: None,
            });

            let member = self.clone();
            let request = request.clone();
            pending.spawn(async move {
                let is_ok = send_request(member.transport, &request).await.is_ok();
                select_samples(&mut member.observations.lock())[sample_index].response =
                    Some(SampleResponse {
                        received_at: Instant::now(),
                        is_ok,
                    });
            });
            sample_index += 1;
            sleep(REQUEST_INTERVAL).await;
        }
    }

    async fn grant_lease(&self, lease: i64, ttl: Duration) -> Result<(), Status> {
        let ttl_s = ttl.as_secs();
        let grant = Request::LeaseGrant { lease, ttl_s };
        send_request(self.transport.clone(), &grant).await.map(drop)
    }

    /// Renews the lease as often as etcd's client renews a short one: three times per TTL.
    async fn keep_lease_alive(self, lease: i64) {
        let mut pending = JoinSet::new();
        loop {
            pending.spawn(self.clone().renew_lease(lease));
            sleep(SHORT_TTL / 3).await;
        }
    }

    async fn renew_lease(self, lease: i64) {
        let request = Request::LeaseKeepAlive { lease };
        let Ok(response) = send_request(self.transport, &request).await else {
            return;
        };

        let mut observations = self.observations.lock();
        match lease {
            MISSING_LEASE => {}
            // A TTL of 0 means that the lease does not exist.
            _ if response.reply == (Reply::Lease { ttl_s: 0 }) => {
                observations.has_lost_lease = true
            }
            LONG_LEASE => observations.long_renewals.push(Instant::now()),
            _ => observations.short_renewals.push(Instant::now()),
        }
    }

    async fn open_watch(&self) -> Result<Streaming<pb::WatchResponse>, Status> {
        let (key, range_end) = key_and_range_end(&Keys::Prefix(PREFIX.to_owned()));
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        let create = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };

        let mut request = tonic::Request::new(stream::iter([create]).chain(stream::pending()));
        if self.requires_leader {
            let metadata = request.metadata_mut();
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }

        let response = WatchClient::new(self.transport.clone())
            .watch(request)
            .await?;
        Ok(response.into_inner())
    }

    async fn record_watch_events(self, mut responses: Streaming<pb::WatchResponse>) {
        while let Ok(Some(response)) = responses.message().await {
            if !response.events.is_empty() {
                self.observations.lock().last_event_at = Some(Instant::now());
            }
        }
        self.observations.lock().has_watch_ended = true;
    }

    async fn is_probe_ok(&self, probe: &str) -> bool {
        let request = http::Request::get(probe).body(Body::empty());
        let response = self
            .transport
            .clone()
            .oneshot(request.expect("the path is valid"));
        response
            .await
            .is_ok_and(|response| response.status().is_success())
    }
}

fn read_request(key: String) -> Request {
    Request::Read {
        keys: Keys::Key(key),
        serializable: false,
        revision: None,
    }
}

fn put_request(key: String, bytes: usize) -> Request {
    Request::Put {
        key,
        value: "v".repeat(bytes),
        lease: None,
    }
}

async fn write_large_values(members: Vec<MemberObserver>) {
    let mut pending = JoinSet::new();
    for member in members.into_iter().cycle() {
        sleep(LARGE_WRITE_INTERVAL).await;
        pending.spawn(async move {
            send_request(
                member.transport,
                &put_request("large".to_owned(), LARGE_VALUE_BYTES),
            )
            .await
        });
    }
}
