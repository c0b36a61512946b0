//! Requests to the object store that holds an archive.

use std::{
    fmt,
    fs::{DirBuilder, File},
    io::{self, Write},
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use kv_process::durable;
use object_store::{
    GetOptions, GetResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode,
    PutPayload, path::Path,
};
use url::Url;

use crate::{
    ArchiveError, Identities, Recipients,
    deadline::Deadline,
    provider::{build_store, invalid_url_error},
    retry::RetryPolicy,
};

/// The object name that refers to the archive's URL itself.
pub(crate) const WHOLE_ARCHIVE: &str = "";
/// The size of each part of an upload. S3 allows 10,000 parts, which makes 160 GiB.
const PART_BYTES: usize = 16 << 20;
const CONCURRENT_PARTS_MAX: usize = 2;
/// The size of each range request of a download.
const RANGE_BYTES: u64 = 8 << 20;
const CONCURRENT_RANGES_MAX: usize = 3;

/// Whether a command-line argument is a URL rather than a file path. Tools that normalize paths
/// turn `s3://b` into `s3:/b`.
pub fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.trim().split_once(":/") else {
        return false;
    };
    let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let has_second_slash = rest.starts_with('/');
    let is_archive_scheme = ["s3", "gs", "az", "file"].contains(&scheme);
    (is_scheme && has_second_slash) || is_archive_scheme
}

/// Whether an entry of `--standby-of` means an archive, and not a member of a cluster.
pub fn is_archive_url(text: &str) -> bool {
    is_url(text) && !text.starts_with("http") && !text.starts_with("unix")
}

/// A client for the objects below one URL of an object store. Clones share the connections.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    root: Path,
    url: String,
    /// The archive's directory, if it is on this machine.
    local_dir: Option<PathBuf>,
    /// Bytes of all downloads so far.
    received_bytes: Arc<AtomicU64>,
    /// Times out a request to which the store does not respond. `await_upload` allows more time
    /// than `await_response`, depending on the size of the upload.
    deadline: Deadline,
    /// Whether `store` is a cloud provider's client with [`RetryPolicy::Brief`]. It is false if the
    /// retries are already extended, and for local or simulated stores, which do not retry.
    has_brief_retries: bool,
    /// The age public keys to which uploads are encrypted.
    pub(crate) recipients: Recipients,
    /// The age private keys with which objects are decrypted.
    pub(crate) identities: Identities,
}

impl Archive {
    /// Lets an archive use another store, such as that of a simulation. It keeps its path and its
    /// keys.
    pub fn replace_store(&mut self, store: Arc<dyn ObjectStore>) {
        self.store = store;
        self.local_dir = None;
        self.has_brief_retries = false;
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Archive {
    /// The archive or the single object at a URL. Credentials and endpoints come from the
    /// provider's usual variables. Sends nothing.
    ///
    /// # Errors
    /// [`ArchiveError::Url`].
    pub fn open(url: &str) -> Result<Archive, ArchiveError> {
        let url = Url::parse(url.trim()).map_err(|_| invalid_url_error())?;
        if !url.username().is_empty()
            || url.password().is_some()
            || url.query().or(url.fragment()).is_some()
        {
            let reason = "the URL cannot have a user, a password, ? or #: credentials and options come from variables, such as AWS_ACCESS_KEY_ID";
            return Err(ArchiveError::Url(reason.to_owned()));
        }

        let root = Path::from_url_path(url.path())
            .map_err(|error| ArchiveError::Url(error.to_string()))?;
        let is_local = url.scheme() == "file";
        Ok(Archive {
            local_dir: if is_local {
                url.to_file_path().ok()
            } else {
                None
            },
            has_brief_retries: !is_local,
            ..Archive::in_store(build_store(&url, RetryPolicy::Brief)?, root, url.as_str())
        })
    }

    /// The URL of a directory, if an archive can be there.
    pub fn url_of(directory: &std::path::Path) -> Option<String> {
        let url = String::from(Url::from_file_path(directory).ok()?);
        Archive::open(&url).ok().map(|_| url)
    }

    /// An archive in any store, such as one of a simulation. `url` is for messages.
    pub fn in_store(store: Arc<dyn ObjectStore>, root: Path, url: &str) -> Archive {
        Archive {
            store,
            root,
            url: url.trim_end_matches('/').to_owned(),
            local_dir: None,
            received_bytes: Arc::default(),
            deadline: Deadline::default(),
            has_brief_retries: false,
            recipients: Recipients::default(),
            identities: Identities::default(),
        }
    }

    /// The path of a `file://` URL.
    pub fn local_path(&self) -> Option<&std::path::Path> {
        self.local_dir.as_deref()
    }

    /// Encrypts what is uploaded from now on.
    #[must_use]
    pub fn encrypting(self, recipients: Recipients) -> Archive {
        Archive { recipients, ..self }
    }

    /// Decrypts what is read from now on.
    #[must_use]
    pub fn decrypting(self, identities: Identities) -> Archive {
        Archive { identities, ..self }
    }

    /// Returns a handle that retries each request for 90 s after throttling or a transient error.
    /// `warn` receives the cause.
    pub fn with_extended_retries(&self, warn: fn(&str)) -> Result<Archive, ArchiveError> {
        if !self.has_brief_retries {
            return Ok(self.clone());
        }

        let url = Url::parse(&self.url).map_err(|_| invalid_url_error())?;
        let deadline = Deadline::default();
        let retries = RetryPolicy::Extended {
            warn,
            deadline: deadline.clone(),
        };
        Ok(Archive {
            store: build_store(&url, retries)?,
            deadline,
            has_brief_retries: false,
            ..self.clone()
        })
    }

    /// Returns a handle with extended retries, so that one failed request does not restart a large
    /// transfer.
    pub(crate) fn for_large_transfer(&self) -> Result<Archive, ArchiveError> {
        self.with_extended_retries(|reason| tracing::warn!("{reason}"))
    }

    /// The path of a name below the URL. The empty name is the URL itself.
    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    /// Fails if this is a `file://` archive whose directory does not exist. Its file system is then
    /// probably not mounted, and `object_store` would take it for an empty archive.
    ///
    /// # Errors
    /// [`ArchiveError::NoDirectory`], [`ArchiveError::Store`].
    pub async fn require_directory(&self) -> Result<(), ArchiveError> {
        self.require_subdirectory(WHOLE_ARCHIVE).await
    }

    /// Like [`Archive::require_directory`], for the directory of a timeline.
    pub(crate) async fn require_timeline(&self, timeline: u32) -> Result<(), ArchiveError> {
        self.require_subdirectory(&format!("{timeline:04}")).await
    }

    /// Precedes every write, because `object_store` would create the missing directories of the
    /// object, on the disk below a mount point.
    async fn require_timeline_of(&self, name: &str) -> Result<(), ArchiveError> {
        match name.split_once('/') {
            Some((timeline, _)) => self.require_subdirectory(timeline).await,
            None => Ok(()),
        }
    }

    async fn require_subdirectory(&self, name: &str) -> Result<(), ArchiveError> {
        let Some(root) = &self.local_dir else {
            return Ok(());
        };

        let path = root.join(name);
        match self
            .deadline
            .await_response(tokio::fs::read_dir(&path))
            .await?
        {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(ArchiveError::NoDirectory(path))
            }
            Err(error) => Err(ArchiveError::Store(format!("{}: {error}", path.display()))),
        }
    }

    /// Creates the directory of a timeline in a `file://` archive, but never that of the archive.
    /// Only this user can access it, because `object_store` makes its files world-readable.
    pub(crate) async fn create_timeline_directory(
        &self,
        timeline: u32,
    ) -> Result<(), ArchiveError> {
        let Some(root) = &self.local_dir else {
            return Ok(());
        };

        let (root, path) = (root.clone(), root.join(format!("{timeline:04}")));
        let create = tokio::task::spawn_blocking(move || {
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                _ => durable::sync_dir(&root),
            }
            .map_err(|error| ArchiveError::Store(format!("{}: {error}", path.display())))
        });
        let created = self.deadline.await_response(create).await?;
        created.map_err(io::Error::from)?
    }

    /// The error for an object that is missing, truncated or altered.
    pub(crate) fn damage_error(&self, name: &str, reason: impl Into<String>) -> ArchiveError {
        ArchiveError::Damaged {
            object: format!("{}/{name}", self.url)
                .trim_end_matches('/')
                .to_owned(),
            why: reason.into(),
        }
    }

    /// Bytes that it and its clones have downloaded.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// The contents of an object, if it exists.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, ArchiveError> {
        match self
            .deadline
            .await_response(self.store.get(&self.path(name)))
            .await?
        {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            response => self.read_body(response?).await.map(Some),
        }
    }

    async fn read_body(&self, response: GetResult) -> Result<Bytes, ArchiveError> {
        // `object_store` would read a file in very small pieces.
        if self.local_dir.is_some() {
            let contents = self.deadline.await_response(response.bytes()).await??;
            self.received_bytes
                .fetch_add(contents.len() as u64, Ordering::Relaxed);
            return Ok(contents);
        }

        let mut bytes = Vec::new();
        let mut chunks = response.into_stream();
        while let Some(chunk) = self.deadline.await_response(chunks.try_next()).await?? {
            self.received_bytes
                .fetch_add(chunk.len() as u64, Ordering::Relaxed);
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }

    /// Creates an object. Returns false if it exists.
    pub(crate) async fn create_if_absent(
        &self,
        name: &str,
        bytes: Bytes,
    ) -> Result<bool, ArchiveError> {
        self.require_timeline_of(name).await?;
        let path = self.path(name);
        let size = bytes.len();
        let upload = self
            .store
            .put_opts(&path, bytes.into(), PutMode::Create.into());

        match self.deadline.await_upload(size, upload).await? {
            Ok(_) => Ok(true),
            Err(
                object_store::Error::AlreadyExists { .. }
                | object_store::Error::Precondition { .. },
            ) => {
                // A deliberate bug that tests can enable, to show that they detect it.
                test_only_bug!("conflict-counts-as-stored" => return Ok(false));
                // `object_store` returns the same error for S3's 409, which only means that the
                // upload is to be repeated.
                match self.size_of(name).await? {
                    Some(_) => Ok(false),
                    None => Err(ArchiveError::Store(format!(
                        "the object store reports a conflict for {name}, but does not have it"
                    ))),
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn put(&self, name: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        self.require_timeline_of(name).await?;
        self.deadline
            .await_upload(bytes.len(), self.store.put(&self.path(name), bytes.into()))
            .await??;
        Ok(())
    }

    /// Deletes objects, in no particular order.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<(), ArchiveError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = self.deadline.await_response(results.next()).await? {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Lists the objects under a prefix whose names sort after `start_after`.
    pub(crate) async fn list(
        &self,
        prefix: &str,
        start_after: &str,
    ) -> Result<Vec<ObjectMeta>, ArchiveError> {
        let start_after = self.path(&format!("{prefix}/{start_after}"));
        let prefix = self.path(prefix);
        let mut listing = self.store.list_with_offset(Some(&prefix), &start_after);

        let mut objects = Vec::new();
        while let Some(object) = self.deadline.await_response(listing.try_next()).await?? {
            objects.push(object);
        }
        Ok(objects)
    }

    /// The common prefixes directly below the URL.
    pub(crate) async fn list_prefixes(&self) -> Result<Vec<String>, ArchiveError> {
        let listing = self
            .deadline
            .await_response(self.store.list_with_delimiter(Some(&self.root)))
            .await??;
        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    /// The time by the store's clock, in milliseconds since 1970. It writes an empty object to
    /// learn that.
    pub(crate) async fn fetch_store_time_ms(&self, name: &str) -> Result<u64, ArchiveError> {
        self.put(name, Bytes::new()).await?;
        let metadata = self
            .deadline
            .await_response(self.store.head(&self.path(name)))
            .await??;
        Ok(u64::try_from(metadata.last_modified.timestamp_millis()).unwrap_or(0))
    }

    /// The size of an object, if it exists. The empty name is the URL itself.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn size_of(&self, name: &str) -> Result<Option<u64>, ArchiveError> {
        let path = self.path(name);
        // The root of a bucket is not an object.
        if path.as_ref().is_empty() {
            return Ok(None);
        }

        match self.deadline.await_response(self.store.head(&path)).await? {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            response => Ok(Some(response?.size)),
        }
    }

    /// Uploads an object of any size, encrypted if there are recipients. It appears only if the
    /// stream ends without an error. Returns the size and the hash of what was stored. Each request
    /// is retried for 90 s after throttling or a transient error.
    ///
    /// # Errors
    /// Those of the stream, and [`ArchiveError::Store`].
    pub async fn upload(
        &self,
        name: &str,
        chunks: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(u64, String), ArchiveError> {
        self.for_large_transfer()?
            .upload_multipart(name, chunks)
            .await
    }

    /// Like [`Archive::upload`], but with the retries that this archive has for all requests.
    pub(crate) async fn upload_multipart(
        &self,
        name: &str,
        chunks: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(u64, String), ArchiveError> {
        self.require_timeline_of(name).await?;
        let mut upload = self
            .deadline
            .await_response(self.store.put_multipart(&self.path(name)))
            .await??;

        let mut hasher = blake3::Hasher::new();
        if let Err(error) = self.send_parts(&mut *upload, &mut hasher, chunks).await {
            // The store may be unreachable. Its lifecycle rules remove the parts then.
            let _ = self.deadline.await_response(upload.abort()).await;
            return Err(error);
        }

        // The store may take minutes to join the parts, so allow the timeout of a part's upload.
        self.deadline
            .await_upload(PART_BYTES, upload.complete())
            .await??;
        Ok((hasher.count(), hasher.finalize().to_string()))
    }

    /// Encrypts `chunks`, adds the result to `hasher`, and uploads it in parts of `PART_BYTES`.
    async fn send_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        hasher: &mut blake3::Hasher,
        chunks: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(), ArchiveError> {
        // Becomes `None` when the input ends.
        let mut encryptor = Some(self.recipients.encryptor()?);
        let mut chunks = std::pin::pin!(chunks);
        let mut in_flight = stream::FuturesUnordered::new();
        let mut unsent = Vec::new();

        while encryptor.is_some() || !unsent.is_empty() || !in_flight.is_empty() {
            let is_part_ready =
                unsent.len() >= PART_BYTES || (encryptor.is_none() && !unsent.is_empty());
            if is_part_ready && in_flight.len() < CONCURRENT_PARTS_MAX {
                // Some stores insist that all parts but the last have one size.
                let rest = unsent.split_off(unsent.len().min(PART_BYTES));
                let part = std::mem::replace(&mut unsent, rest);
                // Concurrent parts share the bandwidth, so the deadline allows for all of them.
                in_flight.push(self.deadline.await_upload(
                    CONCURRENT_PARTS_MAX * part.len(),
                    upload.put_part(PutPayload::from(part)),
                ));
                continue;
            }

            // Wait for an upload to finish, or for more input. Input is not read while a part is
            // waiting to be sent, which bounds the memory.
            let chunk = tokio::select! {
                biased;
                Some(sent) = in_flight.next() => {
                    sent??;
                    continue;
                }
                chunk = chunks.next(), if !is_part_ready && encryptor.is_some() => chunk,
            };

            let encrypted = match chunk {
                Some(chunk) => encryptor.as_mut().expect("it was checked").push(chunk?)?,
                None => encryptor.take().expect("it was checked").finish()?,
            };
            hasher.update(&encrypted);
            unsent.extend_from_slice(&encrypted);
        }
        Ok(())
    }

    /// Downloads an object of a known size to a file, as it is stored. Returns its hash. `progress`
    /// gets the bytes so far.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Io`].
    pub async fn download(
        &self,
        name: &str,
        bytes: u64,
        mut out: &File,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<String, ArchiveError> {
        let mut written_bytes = 0;
        self.read_parts(name, bytes, |part| {
            written_bytes += part.len() as u64;
            out.write_all(part)?;
            progress(written_bytes);
            Ok(())
        })
        .await
    }

    /// Passes an object of a known size to `consume`. Returns its hash.
    pub(crate) async fn read_parts(
        &self,
        name: &str,
        bytes: u64,
        mut consume: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<String, ArchiveError> {
        let path = &self.path(name);
        let mut hasher = blake3::Hasher::new();
        let mut parts = stream::iter((0..bytes).step_by(RANGE_BYTES as usize))
            .map(|start: u64| async move {
                let end = bytes.min(start + RANGE_BYTES);
                let options = GetOptions::new().with_range(Some(start..end));
                let request = self.store.get_opts(path, options);
                let response = self.deadline.await_response(request).await??;
                self.read_body(response).await
            })
            .buffered(CONCURRENT_RANGES_MAX)
            .boxed();

        while let Some(part) = parts.try_next().await? {
            crate::spool::run_blocking(|| {
                hasher.update(&part);
                consume(&part)
            })?;
        }
        Ok(hasher.finalize().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_url_is_rejected_without_leaking_credentials() {
        for url in [
            "",
            "/var/archive",
            "http://host/a",
            "file://var/archive",
            "s3:/bucket/a",
            "s3://key:hunter2@bucket",
            "s3://b/a?hunter2",
            "file:///a//b",
        ] {
            let error = Archive::open(url).unwrap_err();
            assert!(
                matches!(&error, ArchiveError::Url(reason) if !reason.contains("hunter2")),
                "{url}: {error}"
            );
        }

        assert_eq!(
            Archive::open(" file:///var/my archive/ ")
                .unwrap()
                .path("0001")
                .as_ref(),
            "var/my archive/0001"
        );

        assert!(is_url("s3://a") && !is_url("backup.db") && !is_url("./a://b"));
        assert!(is_url("s3:/a") && !is_url("s3:2379") && !is_url("daily:/a"));
    }
}
