//! Requests to the object store that holds an archive.

use std::{
    fmt,
    fs::File,
    io::Write,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use object_store::{
    GetOptions, GetResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode,
    PutPayload, path::Path,
};
use url::Url;

use crate::{
    ArchiveError, Identities, Recipients,
    deadline::Deadline,
    provider::{not_a_url, store_of},
    retry::Retries,
};

/// The parts of an upload. S3 allows 10,000, which makes 160 GiB.
const PART_BYTES: usize = 16 << 20;
const PARTS: usize = 2;
/// The parts of a download, and how many are requested at a time.
const RANGE_BYTES: u64 = 8 << 20;
const RANGES: usize = 3;

/// Whether a command-line argument is a URL rather than a file path. Tools that normalize paths
/// turn `s3://b` into `s3:/b`.
pub fn is_url(text: &str) -> bool {
    text.trim().split_once(":/").is_some_and(|(scheme, rest)| {
        let is_scheme =
            !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
        (is_scheme && rest.starts_with('/')) || ["s3", "gs", "az", "file"].contains(&scheme)
    })
}

/// Whether an entry of `--standby-of` means an archive, and not a member of a cluster.
pub fn is_archive_url(text: &str) -> bool {
    is_url(text) && !text.starts_with("http") && !text.starts_with("unix")
}

/// A place in an object store. Clones share the connections.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    root: Path,
    url: String,
    /// The archive's directory, if it is on this machine.
    directory: Option<PathBuf>,
    /// Bytes of all downloads so far.
    received: Arc<AtomicU64>,
    deadline: Deadline,
    /// Whether the store is that of a provider, with [`Retries::Brief`].
    has_brief_retries: bool,
    pub(crate) recipients: Recipients,
    pub(crate) identities: Identities,
}

/// Lets an archive use another store, such as that of a simulation. It keeps its path and its keys.
pub fn replace_store(archive: &mut Archive, store: Arc<dyn ObjectStore>) {
    archive.store = store;
    archive.directory = None;
    archive.has_brief_retries = false;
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
        let url = Url::parse(url.trim()).map_err(|_| not_a_url())?;
        if !url.username().is_empty()
            || url.password().is_some()
            || url.query().or(url.fragment()).is_some()
        {
            let why = "the URL cannot have a user, a password, ? or #: credentials and options come from variables, such as AWS_ACCESS_KEY_ID";
            return Err(ArchiveError::Url(why.to_owned()));
        }
        let root = Path::from_url_path(url.path())
            .map_err(|error| ArchiveError::Url(error.to_string()))?;
        Ok(Archive {
            directory: url.to_file_path().ok().filter(|_| url.scheme() == "file"),
            has_brief_retries: url.scheme() != "file",
            ..Archive::in_store(store_of(&url, Retries::Brief)?, root, url.as_str())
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
            directory: None,
            received: Arc::default(),
            deadline: Deadline::default(),
            has_brief_retries: false,
            recipients: Recipients::default(),
            identities: Identities::default(),
        }
    }

    /// The path of a `file://` URL.
    pub fn local_path(&self) -> Option<&std::path::Path> {
        self.directory.as_deref()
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
    #[doc(hidden)]
    pub fn retrying(&self, warn: fn(&str)) -> Result<Archive, ArchiveError> {
        if !self.has_brief_retries {
            return Ok(self.clone());
        }
        let url = Url::parse(&self.url).map_err(|_| not_a_url())?;
        let deadline = Deadline::default();
        let retries = Retries::Extended {
            warn,
            deadline: deadline.clone(),
        };
        Ok(Archive {
            store: store_of(&url, retries)?,
            deadline,
            has_brief_retries: false,
            ..self.clone()
        })
    }

    /// Returns a handle with extended retries, so that one failed request does not restart a large
    /// transfer.
    pub(crate) fn for_transfer(&self) -> Result<Archive, ArchiveError> {
        self.retrying(|why| tracing::warn!("{why}"))
    }

    /// The path of a name below the URL. The empty name is the URL itself.
    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    pub(crate) fn damaged(&self, name: &str, why: impl Into<String>) -> ArchiveError {
        ArchiveError::Damaged {
            object: format!("{}/{name}", self.url)
                .trim_end_matches('/')
                .to_owned(),
            why: why.into(),
        }
    }

    /// Bytes that it and its clones have downloaded.
    #[doc(hidden)]
    pub fn received_bytes(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// The contents of an object, if it exists.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, ArchiveError> {
        match self
            .deadline
            .unless_silent(self.store.get(&self.path(name)))
            .await?
        {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => self.receive(found?).await.map(Some),
        }
    }

    async fn receive(&self, found: GetResult) -> Result<Bytes, ArchiveError> {
        let mut bytes = Vec::new();
        // `object_store` would read a file in very small pieces.
        if self.directory.is_some() {
            let whole = self.deadline.unless_silent(found.bytes()).await??;
            self.received
                .fetch_add(whole.len() as u64, Ordering::Relaxed);
            return Ok(whole);
        }
        let mut pieces = found.into_stream();
        while let Some(piece) = self.deadline.unless_silent(pieces.try_next()).await?? {
            self.received
                .fetch_add(piece.len() as u64, Ordering::Relaxed);
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    }

    /// Creates an object. Returns false if it exists.
    pub(crate) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool, ArchiveError> {
        let path = self.path(name);
        let size = bytes.len();
        match self
            .deadline
            .after_sending(
                size,
                self.store
                    .put_opts(&path, bytes.into(), PutMode::Create.into()),
            )
            .await?
        {
            Ok(_) => Ok(true),
            Err(
                object_store::Error::AlreadyExists { .. }
                | object_store::Error::Precondition { .. },
            ) => {
                planted!("conflict-counts-as-stored" => return Ok(false));
                // `object_store` returns the same error for S3's 409, which only means that the
                // upload is to be repeated.
                let conflict = || {
                    ArchiveError::Store(format!(
                        "the object store reports a conflict for {name}, but does not have it"
                    ))
                };
                self.size_of(name)
                    .await?
                    .map(|_| false)
                    .ok_or_else(conflict)
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn put(&self, name: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        self.deadline
            .after_sending(bytes.len(), self.store.put(&self.path(name), bytes.into()))
            .await??;
        Ok(())
    }

    /// Deletes objects, in no particular order.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<(), ArchiveError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut deleted = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = self.deadline.unless_silent(deleted.next()).await? {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The objects in a folder that has no others in it, from a name on.
    pub(crate) async fn list(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<ObjectMeta>, ArchiveError> {
        let after = self.path(&format!("{folder}/{after}"));
        let folder = self.path(folder);
        let mut listed = self.store.list_with_offset(Some(&folder), &after);
        let mut objects = Vec::new();
        while let Some(object) = self.deadline.unless_silent(listed.try_next()).await?? {
            objects.push(object);
        }
        Ok(objects)
    }

    /// The names of the folders directly below the URL.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, ArchiveError> {
        let listed = self
            .deadline
            .unless_silent(self.store.list_with_delimiter(Some(&self.root)))
            .await??;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    /// The time by the store's clock, in milliseconds since 1970. It writes an empty object to
    /// learn that.
    pub(crate) async fn store_time(&self, name: &str) -> Result<u64, ArchiveError> {
        self.put(name, Bytes::new()).await?;
        let written = self
            .deadline
            .unless_silent(self.store.head(&self.path(name)))
            .await??;
        Ok(u64::try_from(written.last_modified.timestamp_millis()).unwrap_or(0))
    }

    /// The size of an object, if it exists. The empty name is the URL itself.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn size_of(&self, name: &str) -> Result<Option<u64>, ArchiveError> {
        let path = self.path(name);
        if path.as_ref().is_empty() {
            return Ok(None);
        }
        match self.deadline.unless_silent(self.store.head(&path)).await? {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?.size)),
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
        pieces: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(u64, String), ArchiveError> {
        self.for_transfer()?.put_parts(name, pieces).await
    }

    /// Like [`Archive::upload`], but with the retries that this archive has for all requests.
    pub(crate) async fn put_parts(
        &self,
        name: &str,
        pieces: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(u64, String), ArchiveError> {
        let mut upload = self
            .deadline
            .unless_silent(self.store.put_multipart(&self.path(name)))
            .await??;
        let mut hasher = blake3::Hasher::new();
        if let Err(error) = self.send_parts(&mut *upload, &mut hasher, pieces).await {
            // The store may be unreachable. Its lifecycle rules remove the parts then.
            let _ = self.deadline.unless_silent(upload.abort()).await;
            return Err(error);
        }
        // The store may take minutes to join the parts.
        self.deadline
            .after_sending(PART_BYTES, upload.complete())
            .await??;
        Ok((hasher.count(), hasher.finalize().to_string()))
    }

    async fn send_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        hasher: &mut blake3::Hasher,
        pieces: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(), ArchiveError> {
        let mut encryptor = Some(self.recipients.encryptor()?);
        let mut pieces = std::pin::pin!(pieces);
        let mut sending = stream::FuturesUnordered::new();
        let mut unsent = Vec::new();
        while encryptor.is_some() || !unsent.is_empty() || !sending.is_empty() {
            let has_part =
                unsent.len() >= PART_BYTES || (encryptor.is_none() && !unsent.is_empty());
            if has_part && sending.len() < PARTS {
                // Some stores insist that all parts but the last have one size.
                let rest = unsent.split_off(unsent.len().min(PART_BYTES));
                let part = std::mem::replace(&mut unsent, rest);
                sending.push(
                    self.deadline
                        .after_sending(PARTS * part.len(), upload.put_part(PutPayload::from(part))),
                );
                continue;
            }
            let piece = tokio::select! {
                biased;
                Some(sent) = sending.next() => {
                    sent??;
                    continue;
                }
                piece = pieces.next(), if !has_part && encryptor.is_some() => piece,
            };
            let stored = match piece {
                Some(piece) => encryptor.as_mut().expect("it was checked").push(piece?)?,
                None => encryptor.take().expect("it was checked").finish()?,
            };
            hasher.update(&stored);
            unsent.extend_from_slice(&stored);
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
        let mut done = 0;
        let write = |part: &[u8]| {
            done += part.len() as u64;
            out.write_all(part).map(|()| progress(done))
        };
        self.read_parts(name, bytes, write).await
    }

    /// Passes an object of a known size to `take`. Returns its hash.
    pub(crate) async fn read_parts(
        &self,
        name: &str,
        bytes: u64,
        mut take: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<String, ArchiveError> {
        let path = &self.path(name);
        let mut hasher = blake3::Hasher::new();
        let part = |start: u64| async move {
            let options = GetOptions::new().with_range(Some(start..bytes.min(start + RANGE_BYTES)));
            self.receive(
                self.deadline
                    .unless_silent(self.store.get_opts(path, options))
                    .await??,
            )
            .await
        };
        let starts = stream::iter((0..bytes).step_by(RANGE_BYTES as usize));
        let mut parts = starts.map(part).buffered(RANGES).boxed();
        while let Some(part) = parts.try_next().await? {
            crate::spool::blocking(|| {
                hasher.update(&part);
                take(&part)
            })?;
        }
        Ok(hasher.finalize().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_url_is_refused_without_being_repeated() {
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
                matches!(&error, ArchiveError::Url(why) if !why.contains("hunter2")),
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
