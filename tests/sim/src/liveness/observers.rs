//! A writer, a reader, a watch and a lease on every member. Requests go out at a fixed rate,
//! whether or not earlier ones were answered.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use kv_node::internals::Transport;
use kv_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use parking_lot::Mutex;
use quorate_checkers::{
    history::{Keys, Reply, Request},
    wire::span,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tonic::{Status, Streaming, body::Body, metadata::MetadataValue};
use tower::ServiceExt;

use super::promise::{PERIOD, Sample, Seen};
use crate::{
    net::{CLIENTS, Host, Net},
    wire::call,
};

/// The host of the observers.
const HOST: Host = CLIENTS + 700;
const PREFIX: &str = "p/";
/// Large enough to need several packets.
const VALUE_BYTES: usize = 3000;
const LARGE_VALUE_BYTES: usize = 1_000_000;
const LARGE_PERIOD: Duration = Duration::from_secs(3);
/// The minimum TTL of a lease.
const TTL_S: u64 = 2;
/// The first lease ID, above those of all other clients.
const FIRST_LEASE: i64 = 700 << 32;

pub(super) struct Observers {
    members: Vec<Member>,
    tasks: JoinSet<()>,
}

/// The clients of one member.
#[derive(Clone)]
struct Member {
    transport: Transport,
    requires_leader: bool,
    seen: Arc<Mutex<Seen>>,
}

impl Observers {
    /// With `writes_large_values`, the members also take turns at writing 1 MB.
    pub(super) async fn start(
        net: &Arc<Net>,
        nodes: usize,
        writes_large_values: bool,
    ) -> Result<Observers, Status> {
        let member = |node| Member {
            transport: net.client(HOST, node),
            requires_leader: node % 2 == 0,
            seen: Arc::default(),
        };
        let members: Vec<Member> = (0..nodes).map(member).collect();
        let mut tasks = JoinSet::new();
        for (member, lease) in members.iter().zip(FIRST_LEASE..) {
            let grant = Request::LeaseGrant {
                lease,
                ttl_s: TTL_S,
            };
            call(member.transport.clone(), &grant).await?;
            let key = format!("{PREFIX}{lease}");
            tasks.spawn(
                member
                    .clone()
                    .repeat(put(key.clone(), VALUE_BYTES), |seen| &mut seen.writes),
            );
            tasks.spawn(member.clone().repeat(read(key), |seen| &mut seen.reads));
            tasks.spawn(member.clone().renew(lease));
            tasks.spawn(member.clone().follow(member.watch().await?));
        }
        if writes_large_values {
            tasks.spawn(write_large_values(members.clone()));
        }
        Ok(Observers { members, tasks })
    }

    /// What was seen at each member.
    pub(super) async fn finish(mut self) -> Vec<Seen> {
        self.tasks.shutdown().await;
        let mut seen = Vec::new();
        for member in &self.members {
            let may_watch_be_silent =
                !member.requires_leader && !member.passes("/readyz/leader").await;
            let read = read(PREFIX.to_owned());
            // The leader may change during the read.
            let is_wrongly_ready = member.passes("/readyz").await
                && call(member.transport.clone(), &read).await.is_err()
                && member.passes("/readyz").await;
            seen.push(Seen {
                is_wrongly_ready,
                may_watch_be_silent,
                ..member.seen.lock().clone()
            });
        }
        seen
    }
}

impl Member {
    async fn repeat(self, request: Request, samples: fn(&mut Seen) -> &mut Vec<Sample>) {
        let mut pending = JoinSet::new();
        for number in 0.. {
            let sent = Instant::now();
            samples(&mut self.seen.lock()).push(Sample { sent, answer: None });
            let member = self.clone();
            let request = request.clone();
            pending.spawn(async move {
                let is_ok = call(member.transport, &request).await.is_ok();
                samples(&mut member.seen.lock())[number].answer = Some((Instant::now(), is_ok));
            });
            sleep(PERIOD).await;
        }
    }

    /// Three times in a TTL, as etcd's client does.
    async fn renew(self, lease: i64) {
        let mut pending = JoinSet::new();
        loop {
            let member = self.clone();
            pending.spawn(async move {
                let renewed = call(member.transport, &Request::LeaseKeepAlive { lease }).await;
                let is_lost = renewed.is_ok_and(|answer| answer.reply == Reply::Lease { ttl_s: 0 });
                member.seen.lock().has_lost_lease |= is_lost;
            });
            sleep(Duration::from_secs(TTL_S) / 3).await;
        }
    }

    async fn watch(&self) -> Result<Streaming<pb::WatchResponse>, Status> {
        let (key, range_end) = span(&Keys::Prefix(PREFIX.to_owned()));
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

    async fn follow(self, mut responses: Streaming<pb::WatchResponse>) {
        while let Ok(Some(response)) = responses.message().await {
            if !response.events.is_empty() {
                self.seen.lock().last_event = Some(Instant::now());
            }
        }
        self.seen.lock().has_watch_ended = true;
    }

    async fn passes(&self, probe: &str) -> bool {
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

fn read(key: String) -> Request {
    Request::Read {
        keys: Keys::Key(key),
        serializable: false,
        revision: None,
    }
}

fn put(key: String, bytes: usize) -> Request {
    Request::Put {
        key,
        value: "v".repeat(bytes),
        lease: None,
    }
}

async fn write_large_values(members: Vec<Member>) {
    let mut pending = JoinSet::new();
    for member in members.into_iter().cycle() {
        sleep(LARGE_PERIOD).await;
        pending.spawn(async move {
            call(
                member.transport,
                &put("large".to_owned(), LARGE_VALUE_BYTES),
            )
            .await
        });
    }
}
