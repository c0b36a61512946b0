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

#[derive(Debug, Default)]
pub(crate) struct FlakyStore {
    objects: InMemory,
    /// Chooses the faults to inject. With `None`, every request succeeds.
    pub(crate) fault_rng: Mutex<Option<StdRng>>,
    delayed_uploads: Mutex<Vec<(Path, PutPayload, PutOptions)>>,
}

impl FlakyStore {
    /// Executes an upload that its sender has given up, if there is one.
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

    /// Draws the number that selects a request's fault. Only the lowest numbers stand for faults.
    fn draw_fault(&self) -> u32 {
        self.fault_rng
            .lock()
            .as_mut()
            .map_or(u32::MAX, |rng| rng.random_range(0..24))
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
            // The request is lost.
            0 => timeout_error(),
            // The response is lost.
            1 => self
                .objects
                .put_opts(path, payload, options)
                .await
                .and_then(|_| timeout_error()),
            // The request arrives after its sender has given up.
            2 => {
                self.delayed_uploads
                    .lock()
                    .push((path.clone(), payload, options));
                timeout_error()
            }
            // The response is lost, and the library sends the request again.
            3 => {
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
            0 => timeout_error(),
            _ => self.objects.put_multipart_opts(path, options).await,
        }
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        match self.draw_fault() {
            // The second draw makes this fault six times rarer than the others.
            0 if self.draw_fault() < 4 => timeout_error(),
            _ => self.objects.get_opts(path, options).await,
        }
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        match self.draw_fault() {
            0 | 1 => Box::pin(futures::stream::iter([timeout_error()])),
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
