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

/// A file without a name in a directory, so that nothing is left of it afterwards.
///
/// # Errors
/// If it cannot be created.
pub fn scratch_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("quorate-{:x}", rand::random::<u64>()));
    let created = private::create_new(&path).and_then(|file| fs::remove_file(&path).map(|()| file));
    created.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", dir.display())))
}

/// Runs work that keeps the thread busy, after another thread has taken over its other tasks.
pub(crate) fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::block_in_place(work),
    }
}

/// A list that is written once, and can then be read several times. Each chunk is decoded from
/// memory, which is much quicker than decoding from a reader.
pub(crate) struct Spool<T> {
    file: File,
    /// The length of each chunk in bytes.
    chunks: Vec<usize>,
    items: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(crate) fn new(dir: &Path) -> io::Result<Spool<T>> {
        Ok(Spool {
            file: scratch_file(dir)?,
            chunks: Vec::new(),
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
        self.chunks.push(bytes.len());
        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the limit is the length of the chunk, which is kept in memory"
    )]
    pub(crate) fn items(&self) -> impl Iterator<Item = io::Result<T>> {
        let mut reader = FromStart(&self.file, 0);
        let mut bytes = Vec::new();
        let mut read = move |length| -> io::Result<Vec<T>> {
            bytes.resize(length, 0);
            reader.read_exact(&mut bytes)?;
            bincode::options()
                .deserialize(&bytes)
                .map_err(io::Error::other)
        };
        self.chunks.iter().flat_map(move |&length| {
            let (items, error) =
                read(length).map_or_else(|error| (Vec::new(), Some(error)), |items| (items, None));
            items.into_iter().map(Ok).chain(error.map(Err))
        })
    }
}

/// Reads a file without moving its cursor.
pub(crate) struct FromStart<'a>(pub(crate) &'a File, pub(crate) u64);

impl Read for FromStart<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read_at(buffer, self.1)?;
        self.1 += read as u64;
        Ok(read)
    }
}
