//! Public-key encryption with [age](https://age-encryption.org), so that nodes can write an archive
//! without being able to decrypt it.

use std::{
    collections::BTreeSet,
    fmt,
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
};

use age::{Decryptor, IdentityFile, stream::StreamWriter};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::ArchiveError;

const IDENTITY_FILE_BYTES_MAX: usize = 1 << 20;

/// Whether a file that begins with these bytes is encrypted.
pub fn is_encrypted(prefix: &[u8]) -> bool {
    prefix.starts_with(b"age-encryption.org/")
}

/// Public keys. Without any, nothing is encrypted.
#[derive(Clone, Default)]
pub struct Recipients {
    keys: Vec<Arc<dyn age::Recipient + Send + Sync>>,
    /// The keys as text, sorted.
    texts: Vec<String>,
    /// A hash of the keys, in any order; empty if there are none.
    pub(crate) fingerprint: String,
}

impl fmt::Debug for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} public keys", self.keys.len())
    }
}

impl Recipients {
    /// Reads keys as `age-keygen` prints them.
    ///
    /// # Errors
    /// [`ArchiveError::Key`], without the key: it may be the private one.
    pub fn parse<'a>(keys: impl IntoIterator<Item = &'a str>) -> Result<Recipients, ArchiveError> {
        let keys: BTreeSet<&str> = keys
            .into_iter()
            .map(str::trim)
            .filter(|key| !key.is_empty())
            .collect();
        if keys.is_empty() {
            return Ok(Recipients::default());
        }

        let recipients = Recipients {
            fingerprint: blake3::hash(keys.iter().copied().collect::<String>().as_bytes())
                .to_string(),
            texts: keys.iter().map(ToString::to_string).collect(),
            keys: keys
                .into_iter()
                .map(parse_recipient)
                .collect::<Result<_, _>>()?,
        };

        // Some kinds of keys cannot be mixed. Creating an encryptor detects that early.
        recipients.encryptor()?;
        Ok(recipients)
    }

    /// The keys as [`Recipients::parse`] reads them, sorted.
    pub fn texts(&self) -> &[String] {
        &self.texts
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Creates an encryptor for one file.
    ///
    /// # Errors
    /// [`ArchiveError::Key`] if the keys cannot be used together.
    pub fn encryptor(&self) -> Result<Encryptor, ArchiveError> {
        if self.is_empty() {
            return Ok(Encryptor(None));
        }

        let recipients = self
            .keys
            .iter()
            .map(|recipient| &**recipient as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(recipients)
            .map_err(|error| ArchiveError::Key(error.to_string()))?;

        let output = CiphertextBuffer::default();
        let writer = Box::new(encryptor.wrap_output(output.clone())?);
        Ok(Encryptor(Some((writer, output))))
    }
}

#[expect(deprecated, reason = "age-keygen makes such keys by default")]
fn parse_recipient(key: &str) -> Result<Arc<dyn age::Recipient + Send + Sync>, ArchiveError> {
    if let Ok(recipient) = key.parse::<age::x25519::Recipient>() {
        return Ok(Arc::new(recipient));
    }
    if let Ok(recipient) = key.parse::<age::pq::Recipient>() {
        return Ok(Arc::new(recipient));
    }

    let reason = if key.contains("SECRET") {
        "this is a private key, which nodes must not have: `age-keygen -y FILE` prints the public one"
    } else {
        "expected an age public key, which begins with age1"
    };
    Err(ArchiveError::Key(reason.to_owned()))
}

/// Encrypts a file chunk by chunk. If there are no recipients, it contains `None` and returns the
/// chunks unchanged.
pub struct Encryptor(Option<(Box<StreamWriter<CiphertextBuffer>>, CiphertextBuffer)>);

/// The ciphertext that `age` has written so far.
#[derive(Clone, Default)]
struct CiphertextBuffer(Arc<Mutex<Vec<u8>>>);

impl CiphertextBuffer {
    fn take(&self) -> Bytes {
        std::mem::take(&mut *self.0.lock()).into()
    }
}

impl Write for CiphertextBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Encryptor {
    /// Encrypts the next chunk, and returns the output that is available so far.
    ///
    /// # Errors
    /// If the file is too long for age.
    pub fn push(&mut self, chunk: Bytes) -> io::Result<Bytes> {
        match &mut self.0 {
            Some((writer, output)) => writer.write_all(&chunk).map(|()| output.take()),
            None => Ok(chunk),
        }
    }

    /// Ends the file, and returns the remaining output.
    ///
    /// # Errors
    /// As [`Encryptor::push`].
    pub fn finish(self) -> io::Result<Bytes> {
        match self.0 {
            Some((writer, output)) => writer.finish().map(|_| output.take()),
            None => Ok(Bytes::new()),
        }
    }
}

/// Private keys.
#[derive(Clone, Default)]
pub struct Identities(Arc<Vec<Box<dyn age::Identity + Send + Sync>>>);

impl Identities {
    /// Reads a file that `age-keygen` has written.
    ///
    /// # Errors
    /// [`ArchiveError::Key`].
    pub fn load(path: &Path) -> Result<Identities, ArchiveError> {
        let key_file_error =
            |reason: String| ArchiveError::Key(format!("the file with the private key: {reason}"));

        let bytes = kv_input::read(path, IDENTITY_FILE_BYTES_MAX)
            .map_err(|error| key_file_error(error.to_string()))?;
        let text = kv_input::decode(&bytes).map_err(|error| key_file_error(error.to_string()))?;
        let text = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
        let has_public_key = text.lines().any(|line| line.starts_with("age1"));
        if has_public_key {
            return Err(key_file_error("it contains a public key".to_owned()));
        }

        let file = IdentityFile::from_buffer(text.as_bytes())
            .map_err(|error| key_file_error(error.to_string()))?;
        let identities = file
            .into_identities()
            .map_err(|error| key_file_error(error.to_string()))?;
        if identities.is_empty() {
            return Err(key_file_error("it contains no key".to_owned()));
        }
        Ok(Identities(Arc::new(identities)))
    }

    /// Fails if there is no key at all.
    pub(crate) fn ensure_not_empty(&self) -> Result<(), ArchiveError> {
        if self.0.is_empty() {
            Err(ArchiveError::Key(
                "the data are encrypted, and no private key was given".to_owned(),
            ))
        } else {
            Ok(())
        }
    }

    /// Decrypts a file.
    ///
    /// # Errors
    /// [`ArchiveError::Key`] if none of the keys fits, [`ArchiveError::Io`] if the file is damaged.
    pub fn decrypt(&self, input: impl Read, mut out: impl Write) -> Result<(), ArchiveError> {
        self.ensure_not_empty()?;

        let identities = self
            .0
            .iter()
            .map(|identity| &**identity as &dyn age::Identity);
        let plaintext = Decryptor::new_buffered(io::BufReader::new(input))
            .and_then(|decryptor| decryptor.decrypt(identities));
        let mut plaintext = plaintext.map_err(|error| {
            ArchiveError::Key(format!(
                "the given private key does not decrypt the data: {error}"
            ))
        })?;

        io::copy(&mut plaintext, &mut out)?;
        Ok(out.flush()?)
    }
}
