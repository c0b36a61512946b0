//! Temporary files for data that does not fit into memory.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    marker::PhantomData,
    os::unix::fs::FileExt,
    path::Path,
};

use bincode::Options;
use kv_process::private;
use serde::{Serialize, de::DeserializeOwned};
use tokio::runtime::{Handle, RuntimeFlavor};

/// Creates a temporary file in `dir` and unlinks it, so that it disappears when it is closed.
///
/// # Errors
/// If it cannot be created.
pub fn scratch_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("quorate-{:x}", rand::random::<u64>()));
    private::create_new(&path)
        .and_then(|file| fs::remove_file(&path).map(|()| file))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", dir.display())))
}

/// Runs blocking work on this thread. In a multi-threaded runtime, the thread's other tasks first
/// move to another thread.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::block_in_place(work),
    }
}

/// A list in a temporary file, which is written once and can then be read several times. Each chunk
/// is decoded from memory, which is much quicker than decoding from a reader.
pub(crate) struct Spool<T> {
    file: File,
    /// The length of each chunk in bytes.
    chunk_lengths: Vec<usize>,
    items: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(crate) fn new(dir: &Path) -> io::Result<Spool<T>> {
        Ok(Spool {
            file: scratch_file(dir)?,
            chunk_lengths: Vec::new(),
            items: PhantomData,
        })
    }

    /// Adds a chunk.
    pub(crate) fn extend(&mut self, items: &[T]) -> io::Result<()> {
        let mut bytes = Vec::new();
        bincode::options()
            .serialize_into(&mut bytes, items)
            .map_err(io::Error::other)?;
        self.file.write_all(&bytes)?;
        self.chunk_lengths.push(bytes.len());
        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the limit is the length of the chunk, which is kept in memory"
    )]
    pub(crate) fn items(&self) -> impl Iterator<Item = io::Result<T>> {
        let mut reader = OffsetReader::new(&self.file);
        let mut bytes = Vec::new();

        self.chunk_lengths.iter().flat_map(move |&length| {
            bytes.resize(length, 0);
            let chunk: io::Result<Vec<T>> = reader.read_exact(&mut bytes).and_then(|()| {
                bincode::options()
                    .deserialize(&bytes)
                    .map_err(io::Error::other)
            });

            // Yield either the items of the chunk, or its error.
            let (items, error) = match chunk {
                Ok(items) => (items, None),
                Err(error) => (Vec::new(), Some(error)),
            };
            items.into_iter().map(Ok).chain(error.map(Err))
        })
    }
}

/// Reads a file from its start, without moving its cursor.
pub(crate) struct OffsetReader<'a> {
    file: &'a File,
    offset: u64,
}

impl<'a> OffsetReader<'a> {
    pub(crate) fn new(file: &'a File) -> OffsetReader<'a> {
        OffsetReader { file, offset: 0 }
    }
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read_bytes = self.file.read_at(buffer, self.offset)?;
        self.offset += read_bytes as u64;
        Ok(read_bytes)
    }
}
