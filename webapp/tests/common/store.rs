//! An in-memory store with the part of etcd's API that the web app uses. Tests can make its calls
//! fail.
//!
//! The fake store supports only equality of create revisions, puts, and ranges in ascending key
//! order. It rejects everything else, so that a test cannot pass by accident.

use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::kv_server::{Kv, KvServer};
use kv_proto::etcdserverpb::request_op::Request as Op;
use kv_proto::etcdserverpb::response_op::Response as OpResponse;
use kv_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, ResponseOp,
    TxnRequest, TxnResponse,
};
use kv_proto::mvccpb::KeyValue;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// How a call fails.
pub enum Fault {
    /// The call is rejected, because there is no leader. Nothing is executed.
    NoLeader,
    /// The call is rejected, because the store is full. Nothing is executed.
    NoSpace,
    /// The call is executed, but the response is lost.
    LoseAnswer,
    /// The request is lost: it is not executed, but the caller cannot know that.
    LoseRequest,
    /// The caller gets no answer, and the request waits for [`Store::commit_delayed`].
    Delay,
    /// The request is lost, and another client stores this value under the compared keys.
    Overtaken(Vec<u8>),
    /// The call signals `begun`, and continues after `go`.
    Wait { begun: Arc<Notify>, go: Arc<Notify> },
    /// The call is never answered.
    Hang,
}

#[derive(Default)]
struct State {
    keys: BTreeMap<Vec<u8>, (Vec<u8>, i64)>,
    revision: i64,
    txn_faults: VecDeque<Fault>,
    range_faults: VecDeque<Fault>,
    delayed: Option<TxnRequest>,
    has_no_leader: bool,
    /// See [`Store::stalls`].
    stalls: watch::Sender<()>,
    /// Number of keys that each range returned.
    ranges: Vec<usize>,
    txns: usize,
}

#[derive(Clone)]
pub struct Store {
    state: Arc<Mutex<State>>,
    address: SocketAddr,
    _stop: Arc<watch::Sender<()>>,
}

impl Store {
    pub async fn start() -> Store {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let (stop, mut stopped) = watch::channel(());
        let store = Store {
            state: Arc::default(),
            address,
            _stop: Arc::new(stop),
        };
        let service = KvServer::new(Service(store.state.clone()));
        let stopping = async move {
            let _ = stopped.changed().await;
        };
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stopping),
        );
        store
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Makes the next transaction fail.
    pub fn next_txn(&self, fault: Fault) {
        self.state().txn_faults.push_back(fault);
    }

    /// Makes the next range fail.
    pub fn next_range(&self, fault: Fault) {
        self.state().range_faults.push_back(fault);
    }

    /// Executes the transaction that met [`Fault::Delay`]. Returns whether it wrote anything.
    pub fn commit_delayed(&self) -> bool {
        let mut state = self.state();
        let request = state.delayed.take().expect("a delayed transaction");
        state
            .txn(request)
            .expect("a supported transaction")
            .succeeded
    }

    pub fn set_no_leader(&self, has_no_leader: bool) {
        self.state().has_no_leader = has_no_leader;
    }

    /// The keys with this prefix and their values, in key order.
    pub fn values(&self, prefix: &str) -> Vec<(String, String)> {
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

    /// How many keys each range returned since the last call.
    pub fn take_ranges(&self) -> Vec<usize> {
        std::mem::take(&mut self.state().ranges)
    }

    pub fn txns(&self) -> usize {
        self.state().txns
    }

    /// Changes whenever a call meets [`Fault::Hang`], or is rejected after
    /// [`Store::set_no_leader`].
    pub fn stalls(&self) -> watch::Receiver<()> {
        self.state().stalls.subscribe()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no test panics with the lock")
    }
}

struct Service(Arc<Mutex<State>>);

impl Service {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no test panics with the lock")
    }

    async fn hang(&self) {
        self.state().stalls.send_replace(());
        std::future::pending().await
    }
}

impl State {
    fn check_leader(&self) -> Result<(), Status> {
        if self.has_no_leader {
            self.stalls.send_replace(());
            Err(no_leader())
        } else {
            Ok(())
        }
    }

    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        if request.sort_order != 0 || request.revision != 0 || request.serializable {
            return Err(Status::unimplemented(
                "the test store supports only linearizable ranges in key order",
            ));
        }
        let start = Bound::Included(request.key.to_vec());
        let end = if request.range_end.is_empty() {
            Bound::Included(request.key.to_vec())
        } else {
            Bound::Excluded(request.range_end.to_vec())
        };
        if matches!((&start, &end), (Bound::Included(s), Bound::Excluded(e)) if s >= e) {
            return Ok(RangeResponse::default());
        }
        let found: Vec<_> = self.keys.range((start, end)).collect();
        let limit = if request.limit == 0 {
            found.len()
        } else {
            request.limit as usize
        };
        let kvs: Vec<_> = found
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
        self.ranges.push(kvs.len());
        Ok(RangeResponse {
            more: found.len() > limit,
            count: found.len() as i64,
            kvs,
            header: None,
        })
    }

    fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let mut succeeded = true;
        for compare in &request.compare {
            let is_absent = compare.result == CompareResult::Equal as i32
                && compare.target == CompareTarget::Create as i32
                && compare.target_union == Some(TargetUnion::CreateRevision(0));
            if !is_absent {
                return Err(Status::unimplemented(
                    "the test store supports only create_revision = 0",
                ));
            }
            succeeded &= !self.keys.contains_key(compare.key.as_ref());
        }
        self.txns += 1;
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
            .map(|op| self.op(op))
            .collect::<Result<_, _>>()?;
        Ok(TxnResponse {
            header: None,
            succeeded,
            responses,
        })
    }

    fn op(&mut self, op: RequestOp) -> Result<ResponseOp, Status> {
        let response = match op.request {
            Some(Op::RequestPut(put)) => {
                let revision = self.revision;
                let known = self
                    .keys
                    .insert(put.key.to_vec(), (put.value.to_vec(), revision));
                assert!(known.is_none(), "the app never overwrites: {:?}", put.key);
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

fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

fn lost() -> Status {
    Status::unavailable("etcdserver: request timed out")
}

#[tonic::async_trait]
impl Kv for Service {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let fault = self.state().range_faults.pop_front();
        match fault {
            None => {}
            Some(Fault::NoLeader) => return Err(no_leader()),
            Some(Fault::Hang) => self.hang().await,
            Some(Fault::Wait { begun, go }) => {
                begun.notify_one();
                go.notified().await;
            }
            Some(_) => return Err(lost()),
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
            Some(Fault::NoLeader) => return Err(no_leader()),
            Some(Fault::NoSpace) => {
                return Err(Status::resource_exhausted(
                    "etcdserver: mvcc: database space exceeded",
                ));
            }
            Some(Fault::LoseRequest) => return Err(lost()),
            Some(Fault::Delay) => {
                self.state().delayed = Some(request);
                return Err(lost());
            }
            Some(Fault::LoseAnswer) => {
                self.state().txn(request)?;
                return Err(lost());
            }
            Some(Fault::Overtaken(value)) => {
                let mut state = self.state();
                state.revision += 1;
                let revision = state.revision;
                for compare in request.compare {
                    state
                        .keys
                        .insert(compare.key.to_vec(), (value.clone(), revision));
                }
                return Err(lost());
            }
            Some(Fault::Hang) => self.hang().await,
            Some(Fault::Wait { begun, go }) => {
                begun.notify_one();
                go.notified().await;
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
