//! The calls of the object store.

use std::{fmt, fs::File, io::Write, path::PathBuf, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, WriteMultipart, path::Path};
use url::Url;

use crate::{
    ArchiveError, Identities, Recipients,
    provider::{not_a_url, store_of},
};

/// The parts of an upload. S3 allows 10,000, which makes 160 GiB.
const PART_BYTES: usize = 16 << 20;
/// The parts of a download, and how many are requested at a time. A single request would time out.
const RANGE_BYTES: u64 = 8 << 20;
const RANGES: usize = 3;

/// Whether a command line means a URL by this, and not a file. Tools that normalize paths turn `s3://b` into `s3:/b`.
pub fn is_url(text: &str) -> bool {
    text.trim().split_once(":/").is_some_and(|(scheme, rest)| {
        let is_scheme = !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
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
    /// Where it is, if that is on this machine.
    directory: Option<PathBuf>,
    pub(crate) recipients: Recipients,
    pub(crate) identities: Identities,
}

/// Lets an archive use another store, such as that of a simulation. It keeps its path and its keys.
pub fn replace_store(archive: &mut Archive, store: Arc<dyn ObjectStore>) {
    archive.store = store;
    archive.directory = None;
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
    /// The archive or the single object at a URL. Credentials and endpoints come from the provider's usual variables. Sends nothing.
    ///
    /// # Errors
    /// [`ArchiveError::Url`].
    pub fn open(url: &str) -> Result<Archive, ArchiveError> {
        let url = Url::parse(url.trim()).map_err(|_| not_a_url())?;
        if !url.username().is_empty() || url.password().is_some() || url.query().or(url.fragment()).is_some()
        {
            let why = "the URL cannot have a user, a password, ? or #: credentials and options come from variables, such as AWS_ACCESS_KEY_ID";
            return Err(ArchiveError::Url(why.to_owned()));
        }
        let root = Path::from_url_path(url.path()).map_err(|error| ArchiveError::Url(error.to_string()))?;
        Ok(Archive {
            directory: url.to_file_path().ok().filter(|_| url.scheme() == "file"),
            ..Archive::in_store(store_of(&url)?, root, url.as_str())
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

    /// The path of a name below the URL. The empty name is the URL itself.
    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    pub(crate) fn damaged(&self, name: &str, why: impl Into<String>) -> ArchiveError {
        ArchiveError::Damaged {
            object: format!("{}/{name}", self.url).trim_end_matches('/').to_owned(),
            why: why.into(),
        }
    }

    /// The contents of an object, if it exists.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, ArchiveError> {
        match self.store.get(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?.bytes().await?)),
        }
    }

    /// Creates an object. Returns false if it exists.
    pub(crate) async fn create(&self, name: &str, bytes: Bytes) -> Result<bool, ArchiveError> {
        let path = self.path(name);
        match self
            .store
            .put_opts(&path, bytes.into(), PutMode::Create.into())
            .await
        {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => {
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn put(&self, name: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        Ok(self.store.put(&self.path(name), bytes.into()).await.map(drop)?)
    }

    /// Deletes objects, in no particular order.
    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<(), ArchiveError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut deleted = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The objects in a folder that has no others in it, from a name on.
    pub(crate) async fn list(&self, folder: &str, after: &str) -> Result<Vec<ObjectMeta>, ArchiveError> {
        let (folder, after) = (self.path(folder), self.path(&format!("{folder}/{after}")));
        Ok(self
            .store
            .list_with_offset(Some(&folder), &after)
            .try_collect()
            .await?)
    }

    /// The names of the folders directly below the URL.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, ArchiveError> {
        let listed = self.store.list_with_delimiter(Some(&self.root)).await?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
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
        match self.store.head(&path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?.size)),
        }
    }

    /// Uploads an object of any size, encrypted if there are recipients. It appears only if the stream ends without an error. Returns
    /// the size and the hash of what was stored.
    ///
    /// # Errors
    /// Those of the stream, and [`ArchiveError::Store`].
    pub async fn upload(
        &self,
        name: &str,
        pieces: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<(u64, String), ArchiveError> {
        let mut encryptor = self.recipients.encryptor()?;
        let upload = self.store.put_multipart(&self.path(name)).await?;
        let (mut upload, mut hasher) = (
            WriteMultipart::new_with_chunk_size(upload, PART_BYTES),
            blake3::Hasher::new(),
        );
        let written = async {
            let mut pieces = std::pin::pin!(pieces);
            let mut write = |upload: &mut WriteMultipart, bytes: Bytes| {
                hasher.update(&bytes);
                upload.put(bytes);
            };
            while let Some(piece) = pieces.next().await {
                upload.wait_for_capacity(2).await?;
                write(&mut upload, encryptor.push(piece?)?);
            }
            write(&mut upload, encryptor.finish()?);
            Ok::<(), ArchiveError>(())
        };
        if let Err(error) = written.await {
            // The store may be unreachable. Its own rules remove the parts then.
            let _ = upload.abort().await;
            return Err(error);
        }
        upload.finish().await?;
        Ok((hasher.count(), hasher.finalize().to_string()))
    }

    /// Downloads an object of a known size to a file, as it is stored. Returns its hash. `progress` gets the bytes so far.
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
        let (path, mut hasher) = (&self.path(name), blake3::Hasher::new());
        let starts = stream::iter((0..bytes).step_by(RANGE_BYTES as usize));
        let parts = starts.map(|start| self.store.get_range(path, start..bytes.min(start + RANGE_BYTES)));
        let mut parts = parts.buffered(RANGES).boxed();
        while let Some(part) = parts.try_next().await? {
            crate::spool::blocking(|| {
                out.write_all(&part)
                    .map(|()| progress(hasher.update(&part).count()))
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
