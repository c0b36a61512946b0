//! An in-memory store with the part of etcd's API that the web app uses. Tests can make its calls
//! fail.
//!
//! The fake store supports only equality of create revisions, puts, and ranges in ascending key
//! order at the latest revision. Watches get only what transactions write while they are open.
//! The store rejects everything else, so that a test cannot pass by accident.

use futures::channel::mpsc;
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::kv_server::{Kv, KvServer};
use kv_proto::etcdserverpb::request_op::Request as Op;
use kv_proto::etcdserverpb::response_op::Response as OpResponse;
use kv_proto::etcdserverpb::watch_request::RequestUnion;
use kv_proto::etcdserverpb::watch_server::{Watch, WatchServer};
use kv_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_proto::mvccpb::{Event, KeyValue};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

/// How a call fails.
pub enum Fault {
    /// The call is rejected, because there is no leader. Nothing is executed.
    NoLeader,
    /// The call is rejected, because the store is full. Nothing is executed.
    NoSpace,
    /// The call is executed, but the response is lost.
    LoseResponse,
    /// The request is lost: it is not executed, but the caller cannot know that.
    LoseRequest,
    /// The caller gets a timeout error, and the request waits for [`FakeStore::commit_delayed`].
    Delay,
    /// The request is lost, and another client stores this value under the first compared key.
    ConcurrentWrite(Vec<u8>),
    /// The call signals `started`, and continues after `resume`.
    Wait {
        started: Arc<Notify>,
        resume: Arc<Notify>,
    },
    /// The call is never answered.
    Hang,
}

#[derive(Default)]
struct StoreState {
    /// The value and the revision of each key.
    keys: BTreeMap<Vec<u8>, (Vec<u8>, i64)>,
    cluster_id: u64,
    revision: i64,
    txn_faults: VecDeque<Fault>,
    range_faults: VecDeque<Fault>,
    /// The transaction that [`Fault::Delay`] has held back.
    delayed_txn: Option<TxnRequest>,
    has_no_leader: bool,
    /// Signals each call that hangs or finds no leader.
    stalls: watch::Sender<()>,
    /// Number of keys that each range returned.
    range_sizes: Vec<usize>,
    txn_count: usize,
    watches: Vec<OpenWatch>,
    /// Signals each new watch.
    new_watches: watch::Sender<()>,
}

struct OpenWatch {
    request: WatchCreateRequest,
    responses: mpsc::UnboundedSender<Result<WatchResponse, Status>>,
}

#[derive(Clone)]
pub struct FakeStore {
    state: Arc<Mutex<StoreState>>,
    address: SocketAddr,
    /// The server stops when the last clone of this store drops this sender.
    _stop: Arc<watch::Sender<()>>,
}

impl FakeStore {
    pub async fn start() -> FakeStore {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let (stop, mut stopped) = watch::channel(());
        let store = FakeStore {
            state: Arc::default(),
            address,
            _stop: Arc::new(stop),
        };

        let service = KvServer::new(KvService(store.state.clone()));
        let shutdown = async move {
            let _ = stopped.changed().await;
        };
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(WatchServer::new(KvService(store.state.clone())))
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), shutdown),
        );
        store
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Makes the next transaction fail.
    pub fn fail_next_txn(&self, fault: Fault) {
        self.state().txn_faults.push_back(fault);
    }

    /// Makes the next range fail.
    pub fn fail_next_range(&self, fault: Fault) {
        self.state().range_faults.push_back(fault);
    }

    /// Executes the transaction that was held back by [`Fault::Delay`]. Returns whether it wrote
    /// anything.
    pub fn commit_delayed(&self) -> bool {
        let mut state = self.state();
        let request = state.delayed_txn.take().expect("a delayed transaction");
        state
            .txn(request)
            .expect("a supported transaction")
            .succeeded
    }

    pub fn set_no_leader(&self, has_no_leader: bool) {
        self.state().has_no_leader = has_no_leader;
    }

    /// The keys with this prefix and their values, in key order.
    pub fn entries_with_prefix(&self, prefix: &str) -> Vec<(String, String)> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let state = self.state();
        let keys = state
            .keys
            .iter()
            .filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        keys.map(|(key, (value, _))| (text(key), text(value)))
            .collect()
    }

    pub fn put(&self, key: &str, value: &[u8]) {
        let mut state = self.state();
        state.revision += 1;
        let revision = state.revision;
        state.keys.insert(key.into(), (value.to_vec(), revision));
    }

    pub fn delete(&self, key: &str) {
        let mut state = self.state();
        state.revision += 1;
        assert!(state.keys.remove(key.as_bytes()).is_some(), "{key} exists");
    }

    /// Replaces the store with an empty cluster at revision 0.
    pub fn replace_cluster(&self) {
        let mut state = self.state();
        state.cluster_id += 1;
        state.revision = 0;
        state.keys.clear();
    }

    /// Ends all watches and deletes all keys, like the restore of a backup without names.
    pub fn restore_empty(&self, cluster_id: u64, revision: i64) {
        let mut state = self.state();
        state.cluster_id = cluster_id;
        state.revision = revision;
        state.keys.clear();
        state.watches.clear();
    }

    /// Ends all watches, like a node that stops.
    pub fn interrupt_watches(&self) {
        self.state().watches.clear();
    }

    /// Waits until a watch is open.
    pub async fn wait_for_watch(&self) {
        let mut new_watches = self.state().new_watches.subscribe();
        while self.state().watches.is_empty() {
            new_watches.changed().await.expect("the store exists");
        }
    }

    /// How many keys each range returned since the last call.
    pub fn take_range_sizes(&self) -> Vec<usize> {
        std::mem::take(&mut self.state().range_sizes)
    }

    pub fn txn_count(&self) -> usize {
        self.state().txn_count
    }

    /// Signals whenever a call is stopped by [`Fault::Hang`], or is rejected after
    /// [`FakeStore::set_no_leader`].
    pub fn subscribe_to_stalls(&self) -> watch::Receiver<()> {
        self.state().stalls.subscribe()
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().expect("no test panics with the lock")
    }
}

struct KvService(Arc<Mutex<StoreState>>);

impl KvService {
    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.0.lock().expect("no test panics with the lock")
    }

    async fn hang(&self) {
        self.state().stalls.send_replace(());
        std::future::pending().await
    }
}

impl StoreState {
    fn check_leader(&self) -> Result<(), Status> {
        if self.has_no_leader {
            self.stalls.send_replace(());
            Err(no_leader_error())
        } else {
            Ok(())
        }
    }

    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        let is_sorted = request.sort_order != 0;
        if is_sorted || request.serializable {
            return Err(Status::unimplemented(
                "the test store supports only linearizable ranges in key order",
            ));
        }

        if request.revision != 0 && request.revision != self.revision {
            return Err(Status::out_of_range(
                "etcdserver: mvcc: required revision has been compacted",
            ));
        }

        let start = Bound::Included(request.key.to_vec());
        let end = if request.range_end.is_empty() {
            Bound::Included(request.key.to_vec())
        } else {
            Bound::Excluded(request.range_end.to_vec())
        };
        // `BTreeMap::range` would panic if the start were after the end.
        if matches!((&start, &end), (Bound::Included(s), Bound::Excluded(e)) if s >= e) {
            return Ok(RangeResponse::default());
        }

        let matches: Vec<_> = self.keys.range((start, end)).collect();
        let limit = if request.limit == 0 {
            matches.len()
        } else {
            request.limit as usize
        };
        let kvs: Vec<_> = matches
            .iter()
            .take(if request.count_only { 0 } else { limit })
            .map(|(key, (value, revision))| KeyValue {
                key: (*key).clone().into(),
                value: if request.keys_only {
                    bytes::Bytes::new()
                } else {
                    value.clone().into()
                },
                create_revision: *revision,
                mod_revision: *revision,
                version: 1,
                lease: 0,
            })
            .collect();

        self.range_sizes.push(kvs.len());
        Ok(RangeResponse {
            more: matches.len() > limit,
            count: matches.len() as i64,
            kvs,
            header: Some(self.header()),
        })
    }

    fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            revision: self.revision,
            ..ResponseHeader::default()
        }
    }

    fn notify_watches(&self, put: &PutRequest) {
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            mod_revision: self.revision,
            version: 1,
            ..KeyValue::default()
        };
        let response = WatchResponse {
            header: Some(self.header()),
            events: vec![Event {
                kv: Some(kv),
                ..Event::default()
            }],
            ..WatchResponse::default()
        };

        for OpenWatch { request, responses } in &self.watches {
            let has_key = (&request.key..&request.range_end).contains(&&put.key);
            if has_key && request.start_revision <= self.revision {
                // This fails if the client has dropped the watch.
                let _ = responses.unbounded_send(Ok(response.clone()));
            }
        }
    }

    fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let mut succeeded = true;
        for compare in &request.compare {
            let checks_absence = compare.result == CompareResult::Equal as i32
                && compare.target == CompareTarget::Create as i32
                && compare.target_union == Some(TargetUnion::CreateRevision(0));
            if !checks_absence {
                return Err(Status::unimplemented(
                    "the test store supports only create_revision = 0",
                ));
            }
            succeeded &= !self.keys.contains_key(compare.key.as_ref());
        }

        self.txn_count += 1;
        let ops = if succeeded {
            request.success
        } else {
            request.failure
        };
        if ops
            .iter()
            .any(|op| matches!(op.request, Some(Op::RequestPut(_))))
        {
            self.revision += 1;
        }

        let responses = ops
            .into_iter()
            .map(|op| self.execute_op(op))
            .collect::<Result<_, _>>()?;
        Ok(TxnResponse {
            header: None,
            succeeded,
            responses,
        })
    }

    fn execute_op(&mut self, op: RequestOp) -> Result<ResponseOp, Status> {
        let response = match op.request {
            Some(Op::RequestPut(put)) => {
                let revision = self.revision;
                let previous = self
                    .keys
                    .insert(put.key.to_vec(), (put.value.to_vec(), revision));
                assert!(
                    previous.is_none(),
                    "the app never overwrites: {:?}",
                    put.key
                );
                self.notify_watches(&put);
                OpResponse::ResponsePut(PutResponse::default())
            }
            Some(Op::RequestRange(range)) => OpResponse::ResponseRange(self.range(&range)?),
            other => {
                return Err(Status::unimplemented(format!(
                    "the test store does not support {other:?}"
                )));
            }
        };
        Ok(ResponseOp {
            response: Some(response),
        })
    }
}

fn no_leader_error() -> Status {
    Status::unavailable("etcdserver: no leader")
}

fn timeout_error() -> Status {
    Status::unavailable("etcdserver: request timed out")
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let fault = self.state().range_faults.pop_front();
        match fault {
            None => {}
            Some(Fault::NoLeader) => return Err(no_leader_error()),
            Some(Fault::Hang) => self.hang().await,
            Some(Fault::Wait { started, resume }) => {
                started.notify_one();
                resume.notified().await;
            }
            Some(_) => return Err(timeout_error()),
        }

        let mut state = self.state();
        state.check_leader()?;
        Ok(Response::new(state.range(request.get_ref())?))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let request = request.into_inner();
        let fault = self.state().txn_faults.pop_front();
        match fault {
            None => {}
            Some(Fault::NoLeader) => return Err(no_leader_error()),
            Some(Fault::NoSpace) => {
                return Err(Status::resource_exhausted(
                    "etcdserver: mvcc: database space exceeded",
                ));
            }
            Some(Fault::LoseRequest) => return Err(timeout_error()),
            Some(Fault::Delay) => {
                self.state().delayed_txn = Some(request);
                return Err(timeout_error());
            }
            Some(Fault::LoseResponse) => {
                self.state().txn(request)?;
                return Err(timeout_error());
            }
            Some(Fault::ConcurrentWrite(value)) => {
                let mut state = self.state();
                state.revision += 1;
                let revision = state.revision;
                if let Some(compare) = request.compare.first() {
                    state
                        .keys
                        .insert(compare.key.to_vec(), (value.clone(), revision));
                }
                return Err(timeout_error());
            }
            Some(Fault::Hang) => self.hang().await,
            Some(Fault::Wait { started, resume }) => {
                started.notify_one();
                resume.notified().await;
            }
        }

        let mut state = self.state();
        state.check_leader()?;
        Ok(Response::new(state.txn(request)?))
    }

    type RangeStreamStream = tonic::codegen::BoxStream<RangeStreamResponse>;

    async fn range_stream(
        &self,
        _: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("the app reads in pages"))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Err(Status::unimplemented("the app writes by transactions only"))
    }

    async fn delete_range(
        &self,
        _: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("the app never deletes"))
    }

    async fn compact(
        &self,
        _: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Err(Status::unimplemented("the app never compacts"))
    }
}

#[tonic::async_trait]
impl Watch for KvService {
    type WatchStream = mpsc::UnboundedReceiver<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        requests: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let first = requests.into_inner().message().await?;
        let Some(RequestUnion::CreateRequest(request)) =
            first.and_then(|first| first.request_union)
        else {
            return Err(Status::unimplemented("a stream begins by creating a watch"));
        };

        let mut state = self.state();
        let (responses, stream) = mpsc::unbounded();
        let created = WatchResponse {
            header: Some(state.header()),
            created: true,
            ..WatchResponse::default()
        };
        responses
            .unbounded_send(Ok(created))
            .expect("the receiver exists");

        state.watches.push(OpenWatch { request, responses });
        state.new_watches.send_replace(());
        Ok(Response::new(stream))
    }
}
