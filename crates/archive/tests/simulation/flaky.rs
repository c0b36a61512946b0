//! An object store whose uploads fail, succeed without saying so, or arrive late.

use std::fmt;

use futures::stream::BoxStream;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory,
    path::Path,
};
use parking_lot::Mutex;
use rand::{RngExt, rngs::StdRng};

// The results of `draw_fault` that stand for faults. A request succeeds with any other result.
const REQUEST_LOST: u32 = 0;
const RESPONSE_LOST: u32 = 1;
/// The request arrives after its sender has timed out.
const REQUEST_DELAYED: u32 = 2;
/// The response is lost, and the client library sends the request again.
const REQUEST_REPEATED: u32 = 3;
const NO_FAULT: u32 = u32::MAX;
/// The number of equally likely results of `draw_fault`.
const DRAW_OUTCOMES: u32 = 24;

#[derive(Debug, Default)]
pub(crate) struct FlakyStore {
    objects: InMemory,
    /// Chooses the faults to inject. With `None`, every request succeeds.
    pub(crate) fault_rng: Mutex<Option<StdRng>>,
    delayed_uploads: Mutex<Vec<(Path, PutPayload, PutOptions)>>,
}

impl FlakyStore {
    /// Executes one of the uploads that were delayed past their timeout, if there is any.
    pub(crate) async fn deliver_delayed_upload(&self, index: usize) {
        if let Some((path, payload, options)) = self.take_delayed_upload(index) {
            let result = self.objects.put_opts(&path, payload, options).await;
            assert!(matches!(result, Ok(_) | Err(Error::AlreadyExists { .. })));
        }
    }

    /// Removes the delayed upload at `index`, modulo their number.
    fn take_delayed_upload(&self, index: usize) -> Option<(Path, PutPayload, PutOptions)> {
        let mut uploads = self.delayed_uploads.lock();
        let index = index.checked_rem(uploads.len())?;
        Some(uploads.swap_remove(index))
    }

    /// Draws the random number that selects a request's fault.
    fn draw_fault(&self) -> u32 {
        self.fault_rng
            .lock()
            .as_mut()
            .map_or(NO_FAULT, |rng| rng.random_range(0..DRAW_OUTCOMES))
    }
}

fn timeout_error<T>() -> Result<T> {
    Err(Error::Generic {
        store: "flaky",
        source: "timed out".into(),
    })
}

impl fmt::Display for FlakyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("flaky")
    }
}

#[async_trait::async_trait]
impl ObjectStore for FlakyStore {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        match self.draw_fault() {
            REQUEST_LOST => timeout_error(),
            RESPONSE_LOST => self
                .objects
                .put_opts(path, payload, options)
                .await
                .and_then(|_| timeout_error()),
            REQUEST_DELAYED => {
                self.delayed_uploads
                    .lock()
                    .push((path.clone(), payload, options));
                timeout_error()
            }
            REQUEST_REPEATED => {
                self.objects
                    .put_opts(path, payload.clone(), options.clone())
                    .await?;
                self.objects.put_opts(path, payload, options).await
            }
            _ => self.objects.put_opts(path, payload, options).await,
        }
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        match self.draw_fault() {
            REQUEST_LOST => timeout_error(),
            _ => self.objects.put_multipart_opts(path, options).await,
        }
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        match self.draw_fault() {
            // The second draw makes this fault six times rarer than the others.
            REQUEST_LOST if self.draw_fault() < DRAW_OUTCOMES / 6 => timeout_error(),
            _ => self.objects.get_opts(path, options).await,
        }
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        match self.draw_fault() {
            // Both faults fail the request before it deletes anything.
            REQUEST_LOST | RESPONSE_LOST => Box::pin(futures::stream::iter([timeout_error()])),
            _ => self.objects.delete_stream(paths),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}
