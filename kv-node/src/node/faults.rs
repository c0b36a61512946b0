//! Faults for demonstrations: a node that cannot reach its peers, or whose disk is slow.
//!
//! Only `quorate demo` uses them. They replace the same parts of the machine as the simulation does
//! ([`crate::Env`]), so a partition needs no privileges, and nodes without the hidden flag `--demo`
//! never run this code. Any client of the peer port can inject them.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{Json, Router, extract::State, routing::put};
use futures::{FutureExt, StreamExt, stream};
use http::Uri;
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use kv_wal::{Disk, DiskFile, RealDisk};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::{ConnectError, body::Body, transport::Endpoint};
use tower::{ServiceExt, util::BoxCloneSyncService};

use super::env::Env;
use crate::{
    consensus::peer::network::{Dial, Transport, TransportError},
    data_dir::storage::{CacheSizes, StorageError, open_log_on_disk},
};

/// The path on the peer port.
const FAULTS_PATH: &str = "/quorate/faults";

/// The faults of a node. Clones share them.
#[derive(Clone, Default)]
pub struct Faults {
    /// The addresses that the node cannot reach, each `host:port`.
    unreachable: watch::Sender<BTreeSet<String>>,
    sync_delay_ms: Arc<AtomicU64>,
}

/// The faults as the demo sets them. They replace the previous ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultSettings {
    /// The peers that the node cannot reach, each `host:port`.
    pub unreachable: BTreeSet<String>,
    /// How much longer every sync of the log takes.
    pub sync_delay_ms: u64,
}

impl Faults {
    /// Wraps the peer connections and the log disk of `real`, so that they show these faults.
    /// `caches_bytes` is the total size of the node's caches.
    pub(crate) fn inject_into_env(&self, real: Env, caches_bytes: u64) -> Env {
        let caches = CacheSizes::from_budget(caches_bytes);
        Env {
            dial: self.wrap_dial(real.dial),
            log: {
                let delay_ms = self.sync_delay_ms.clone();
                Arc::new(move |dir: &Path, options| {
                    let disk = SlowDisk {
                        disk: RealDisk::new(dir).map_err(StorageError::LogDisk)?,
                        delay_ms: delay_ms.clone(),
                    };
                    open_log_on_disk(disk, caches.log_options(options))
                })
            },
            faults: Some(self.clone()),
            ..real
        }
    }

    /// The route on the peer port.
    pub(crate) fn router(&self) -> Router {
        Router::new()
            .route(FAULTS_PATH, put(Faults::handle_put))
            .with_state(self.clone())
    }

    async fn handle_put(
        State(faults): State<Faults>,
        Json(settings): Json<FaultSettings>,
    ) -> Json<()> {
        let FaultSettings {
            unreachable,
            sync_delay_ms,
        } = settings;
        let previous_delay_ms = faults.sync_delay_ms.swap(sync_delay_ms, Ordering::Relaxed);

        // The demo resends its settings periodically, so log only changes.
        let has_changed = faults.unreachable.send_if_modified(|current| {
            let has_changed = *current != unreachable;
            current.clone_from(&unreachable);
            has_changed
        });
        if has_changed || previous_delay_ms != sync_delay_ms {
            tracing::warn!(?unreachable, sync_delay_ms, "injected faults have changed");
        }
        Json(())
    }

    /// Wraps the function that connects to peers, so that requests to unreachable ones fail.
    fn wrap_dial(&self, real_dial: Dial) -> Dial {
        let faults = self.clone();
        Arc::new(move |endpoint: Endpoint, connector| {
            let faults = faults.clone();
            let uri = endpoint.uri().clone();
            let transport = real_dial(endpoint, connector);
            BoxCloneSyncService::new(tower::service_fn(move |request| {
                send_unless_partitioned(faults.clone(), uri.clone(), transport.clone(), request)
            }))
        })
    }

    fn is_unreachable(&self, uri: &Uri) -> bool {
        uri.authority()
            .is_some_and(|address| self.unreachable.borrow().contains(address.as_str()))
    }

    /// Completes when an address becomes unreachable.
    async fn wait_until_unreachable(self, uri: Uri) {
        let mut unreachable = self.unreachable.subscribe();
        // This cannot fail, because the sender is part of `self`.
        let _ = unreachable
            .wait_for(|addresses| {
                uri.authority()
                    .is_some_and(|address| addresses.contains(address.as_str()))
            })
            .await;
    }
}

/// Sends a request. It fails as soon as the peer becomes unreachable, even in the middle of the
/// response body.
async fn send_unless_partitioned(
    faults: Faults,
    uri: Uri,
    transport: Transport,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, TransportError> {
    let partition_error = || io::Error::other("cut off").into();
    if faults.is_unreachable(&uri) {
        return Err(TransportError(ConnectError(partition_error()).into()));
    }

    let response = tokio::select! {
        response = transport.oneshot(request) => response?,
        () = faults.clone().wait_until_unreachable(uri.clone()) => return Err(TransportError(partition_error())),
    };

    // Pass the frames of the body through until a partition begins. Then yield one error, and end
    // the stream by setting its state to `None`.
    let partitioned = faults.wait_until_unreachable(uri).boxed();
    Ok(response.map(|body| {
        let frames = stream::unfold(Some((BodyStream::new(body), partitioned)), |state| async {
            let (mut body, mut partitioned) = state?;
            let frame: Option<Result<Frame<_>, tonic::Status>> = tokio::select! {
                frame = body.next() => frame,
                () = &mut partitioned => return Some((Err(tonic::Status::unavailable("cut off")), None)),
            };
            Some((frame?, Some((body, partitioned))))
        });
        Body::new(StreamBody::new(frames.boxed()))
    }))
}

/// A disk whose syncs take longer.
struct SlowDisk {
    disk: RealDisk,
    delay_ms: Arc<AtomicU64>,
}

impl SlowDisk {
    fn wrap_file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(SlowFile {
            file,
            delay_ms: self.delay_ms.clone(),
        })
    }
}

impl Disk for SlowDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(name).map(|file| self.wrap_file(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(name).map(|file| self.wrap_file(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }
}

struct SlowFile {
    file: Arc<dyn DiskFile>,
    delay_ms: Arc<AtomicU64>,
}

impl DiskFile for SlowFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(data, offset)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.file.allocate(size)
    }

    fn clear(&self, range: Range<u64>) -> io::Result<()> {
        self.file.clear(range)
    }

    fn evict_from(&self, offset: u64) {
        self.file.evict_from(offset);
    }

    fn sync_data(&self) -> io::Result<()> {
        // Blocking is fine here, because the log syncs on its own thread.
        std::thread::sleep(Duration::from_millis(self.delay_ms.load(Ordering::Relaxed)));
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use kv_wal::{Entry, Options, Position};

    use super::*;

    #[test]
    fn the_log_cache_keeps_to_the_memory_budget() {
        const BUDGET_BYTES: usize = 64 << 10;
        let dir = tempfile::tempdir().unwrap();
        let env = Faults::default().inject_into_env(Env::real(), BUDGET_BYTES as u64);
        let options = Options {
            segment_bytes: 16 << 20,
            ..Options::default()
        };
        let (log, _recovery) = (env.log)(dir.path(), options).unwrap();

        // The second append evicts the first entry, which is on disk by then.
        for (index, payload_bytes) in [(1, BUDGET_BYTES), (2, 1)] {
            let entry = Entry {
                position: Position::new(1, index),
                payload: vec![0; payload_bytes].into(),
            };
            let (done, is_done) = std::sync::mpsc::channel();
            log.append(vec![entry], move |result| done.send(result).unwrap());
            is_done.recv().unwrap().unwrap();
        }

        assert_eq!(log.stats().cached_bytes, 1);
    }
}
