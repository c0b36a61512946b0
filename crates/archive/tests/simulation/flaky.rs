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
pub(crate) struct Flaky {
    objects: InMemory,
    /// Chooses the faults to inject. With `None`, every request succeeds.
    pub(crate) chance: Mutex<Option<StdRng>>,
    late: Mutex<Vec<(Path, PutPayload, PutOptions)>>,
}

impl Flaky {
    /// Executes an upload that its sender has given up, if there is one.
    pub(crate) async fn deliver_late(&self, pick: usize) {
        let upload = {
            let mut late = self.late.lock();
            pick.checked_rem(late.len()).map(|at| late.swap_remove(at))
        };
        if let Some((path, payload, options)) = upload {
            let result = self.objects.put_opts(&path, payload, options).await;
            assert!(matches!(result, Ok(_) | Err(Error::AlreadyExists { .. })));
        }
    }

    fn roll(&self) -> u32 {
        self.chance
            .lock()
            .as_mut()
            .map_or(u32::MAX, |rng| rng.random_range(0..24))
    }
}

fn timed_out<T>() -> Result<T> {
    Err(Error::Generic {
        store: "flaky",
        source: "timed out".into(),
    })
}

impl fmt::Display for Flaky {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("flaky")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Flaky {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        match self.roll() {
            0 => timed_out(),
            1 => self
                .objects
                .put_opts(path, payload, options)
                .await
                .and_then(|_| timed_out()),
            2 => {
                self.late.lock().push((path.clone(), payload, options));
                timed_out()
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
        match self.roll() {
            0 => timed_out(),
            _ => self.objects.put_multipart_opts(path, options).await,
        }
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        match self.roll() {
            0 if self.roll() < 4 => timed_out(),
            _ => self.objects.get_opts(path, options).await,
        }
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        match self.roll() {
            0 | 1 => Box::pin(futures::stream::iter([timed_out()])),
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
