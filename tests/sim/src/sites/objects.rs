//! A simulated object store with the faults that providers document: errors, throttling, delays,
//! lost responses, late execution and spurious conflicts.
//!
//! A site is one simulated cluster. The `Verdict` collects a run's violations.

use std::{fmt, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result, UploadPart, memory::InMemory, path::Path,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::SITE_COUNT;
use crate::{random::Random, verdict::Verdict};

/// The size of a request without a body.
const NO_BODY_BYTES: usize = 0;
/// A slow download arrives in pieces of this size.
const CHUNK_BYTES: usize = 8 << 10;

/// The latency, bandwidth and error rates with which the store serves one site.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Condition {
    pub latency_ms: u64,
    /// The bandwidth of each request; 0 for no limit.
    pub bytes_per_s: u64,
    /// Requests that go wrong in some way.
    pub failing_percent: u64,
    /// Requests that are never answered.
    pub hanging_percent: u64,
    /// Whether the next upload of merged segments is rejected with S3's 409 Conflict.
    pub conflicts_once: bool,
}

pub(super) struct SimObjectStore {
    memory: Arc<InMemory>,
    random: Mutex<Random>,
    pub condition_by_site: Mutex<[Condition; SITE_COUNT]>,
    is_encrypted: bool,
    verdict: Arc<Verdict>,
}

impl SimObjectStore {
    pub(super) fn new(
        random: Random,
        is_encrypted: bool,
        verdict: Arc<Verdict>,
    ) -> Arc<SimObjectStore> {
        Arc::new(SimObjectStore {
            memory: Arc::default(),
            random: Mutex::new(random),
            condition_by_site: Mutex::default(),
            is_encrypted,
            verdict,
        })
    }

    /// The store without faults.
    pub(super) fn without_faults(&self) -> Arc<dyn ObjectStore> {
        self.memory.clone()
    }

    /// The store as a site sees it.
    pub(super) fn for_site(self: &Arc<SimObjectStore>, site: usize) -> Arc<dyn ObjectStore> {
        Arc::new(SiteLink {
            sim_store: self.clone(),
            site,
        })
    }

    /// All paths that contain a text.
    pub(super) async fn find_paths(&self, text: &str) -> Vec<Path> {
        let all: Vec<ObjectMeta> = self
            .memory
            .list(None)
            .try_collect()
            .await
            .expect("it is in memory");
        all.into_iter()
            .map(|object| object.location)
            .filter(|path| path.as_ref().contains(text))
            .collect()
    }

    pub(super) async fn remove(&self, path: &Path) {
        self.memory.delete(path).await.expect("it is in memory");
    }
}

/// The connection of one site to the store, which injects that site's faults.
#[derive(Clone)]
struct SiteLink {
    sim_store: Arc<SimObjectStore>,
    site: usize,
}

/// How a put fails after it has reached the store.
#[derive(Clone, Copy, PartialEq)]
enum PutFault {
    SpuriousConflict,
    LostResponse,
    LateExecution,
    DuplicateRequest,
}

fn simulated_error<T>(message: &'static str) -> Result<T> {
    Err(Error::Generic {
        store: "simulated",
        source: message.into(),
    })
}

impl SiteLink {
    fn condition(&self) -> Condition {
        self.sim_store.condition_by_site.lock()[self.site]
    }

    fn chance_percent(&self, percent: u64) -> bool {
        percent > 0 && self.sim_store.random.lock().chance_percent(percent)
    }

    /// Waits for as long as the bandwidth requires, or not at all if it has no limit.
    async fn wait_for_transfer(&self, bytes: usize) {
        if let Some(ms) = (bytes as u64 * 1000).checked_div(self.condition().bytes_per_s) {
            sleep(Duration::from_millis(ms)).await;
        }
    }

    /// Delays a request on its way to the store, and may make it hang or fail.
    async fn simulate_request(&self, bytes: usize) -> Result<()> {
        let condition = self.condition();
        // Even a healthy store takes 1 to 20 ms.
        let latency_ms = 1 + self
            .sim_store
            .random
            .lock()
            .below(condition.latency_ms + 20);
        sleep(Duration::from_millis(latency_ms)).await;
        self.wait_for_transfer(bytes).await;

        if self.chance_percent(condition.hanging_percent) {
            std::future::pending::<()>().await;
        }
        if self.chance_percent(condition.failing_percent) {
            simulated_error("503 SlowDown")
        } else {
            Ok(())
        }
    }

    fn draw_put_fault(&self) -> Option<PutFault> {
        if !self.chance_percent(self.condition().failing_percent) {
            return None;
        }

        Some(match self.sim_store.random.lock().below(4) {
            0 => PutFault::SpuriousConflict,
            1 => PutFault::LostResponse,
            2 => PutFault::LateExecution,
            _ => PutFault::DuplicateRequest,
        })
    }

    /// Records a violation if plain data are uploaded to an encrypted archive. A plain backup ends
    /// in `.db` instead of `.db.age`, and the header of a segment says whether it is encrypted.
    fn check_encrypted(&self, path: &Path, payload: &PutPayload) {
        let marker: &[u8] = b"\"is_encrypted\":false";
        let mut windows = payload.iter().flat_map(|bytes| bytes.windows(marker.len()));
        if self.sim_store.is_encrypted
            && (path.extension() == Some("db") || windows.any(|window| window == marker))
        {
            self.sim_store
                .verdict
                .add_violation(format!("{path} is not encrypted"));
        }
    }

    /// Returns true and clears `conflicts_once` if that is set and `path` holds merged segments.
    /// The archive stores changes in numbered segments, in objects named `FIRST-LAST`. The two
    /// numbers have the same length, and differ only if several segments were merged.
    fn take_pending_conflict(&self, path: &Path) -> bool {
        let is_merged = path
            .filename()
            .and_then(|name| name.split_once('-'))
            .is_some_and(|(first, last)| first.len() == last.len() && first != last);
        is_merged
            && std::mem::take(
                &mut self.sim_store.condition_by_site.lock()[self.site].conflicts_once,
            )
    }
}

impl fmt::Display for SiteLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the link of site {}", self.site)
    }
}

impl fmt::Debug for SiteLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for SiteLink {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.check_encrypted(path, &payload);
        self.simulate_request(payload.content_length()).await?;

        let store = self.sim_store.memory.clone();
        let fault = self.draw_put_fault();
        if options.mode == PutMode::Create
            && (self.take_pending_conflict(path) || fault == Some(PutFault::SpuriousConflict))
        {
            return Err(Error::AlreadyExists {
                path: path.to_string(),
                source: "409 ConditionalRequestConflict".into(),
            });
        }

        match fault {
            Some(PutFault::LostResponse) => store
                .put_opts(path, payload, options)
                .await
                .and_then(|_| simulated_error("the answer was lost")),
            Some(PutFault::LateExecution) => {
                let path = path.clone();
                let delay = Duration::from_millis(self.sim_store.random.lock().below(20_000));
                tokio::spawn(async move {
                    sleep(delay).await;
                    // The client has already timed out, so the result is dropped.
                    let _ = store.put_opts(&path, payload, options).await;
                });
                simulated_error("timed out")
            }
            // The answer is lost, and the library sends the request again.
            Some(PutFault::DuplicateRequest) => {
                store
                    .put_opts(path, payload.clone(), options.clone())
                    .await?;
                store.put_opts(path, payload, options).await
            }
            _ => store.put_opts(path, payload, options).await,
        }
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.check_encrypted(path, &PutPayload::new());
        self.simulate_request(NO_BODY_BYTES).await?;
        let upload = self
            .sim_store
            .memory
            .put_multipart_opts(path, options)
            .await?;
        Ok(Box::new(Upload {
            link: self.clone(),
            upload,
        }))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.simulate_request(NO_BODY_BYTES).await?;
        let object = self.sim_store.memory.get_opts(path, options).await?;
        let meta = object.meta.clone();
        let range = object.range.clone();

        let link = self.clone();
        let bytes = object.bytes().await?;
        let chunks = stream::iter((0..bytes.len()).step_by(CHUNK_BYTES)).then(move |start| {
            let link = link.clone();
            let chunk = bytes.slice(start..bytes.len().min(start + CHUNK_BYTES));
            async move {
                link.wait_for_transfer(chunk.len()).await;
                Ok(chunk)
            }
        });

        Ok(GetResult {
            payload: GetResultPayload::Stream(chunks.boxed()),
            meta,
            range,
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let link = self.clone();
        let delivered = paths.and_then(move |path| {
            let link = link.clone();
            async move { link.simulate_request(NO_BODY_BYTES).await.map(|()| path) }
        });
        self.sim_store.memory.delete_stream(delivered.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let link = self.clone();
        let prefix = prefix.cloned();
        let listing = async move {
            link.simulate_request(NO_BODY_BYTES)
                .await
                .map(|()| link.sim_store.memory.list(prefix.as_ref()))
        };
        stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.simulate_request(NO_BODY_BYTES).await?;
        self.sim_store.memory.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.simulate_request(NO_BODY_BYTES).await?;
        self.sim_store.memory.copy_opts(from, to, options).await
    }
}

#[derive(Debug)]
struct Upload {
    link: SiteLink,
    upload: Box<dyn MultipartUpload>,
}

#[async_trait::async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let link = self.link.clone();
        let bytes = data.content_length();
        let stored = self.upload.put_part(data);
        async move {
            link.simulate_request(bytes).await?;
            stored.await
        }
        .boxed()
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.link.simulate_request(NO_BODY_BYTES).await?;
        let completed = self.upload.complete().await?;
        if self
            .link
            .chance_percent(self.link.condition().failing_percent)
        {
            simulated_error("the answer was lost")
        } else {
            Ok(completed)
        }
    }

    async fn abort(&mut self) -> Result<()> {
        self.upload.abort().await
    }
}
