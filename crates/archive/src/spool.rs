//! Files that hold what does not fit into memory.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Read, Write},
    marker::PhantomData,
    os::unix::fs::FileExt,
    path::Path,
};

use bincode::Options;
use kv_process::private;
use serde::{Serialize, de::DeserializeOwned};
use tokio::runtime::{Handle, RuntimeFlavor};

const BUFFER_BYTES: usize = 256 << 10;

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

/// A list that is written once, and can then be read several times.
pub(crate) struct Spool<T>(BufWriter<File>, PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(crate) fn new(dir: &Path) -> io::Result<Spool<T>> {
        Ok(Spool(
            BufWriter::with_capacity(BUFFER_BYTES, scratch_file(dir)?),
            PhantomData,
        ))
    }

    pub(crate) fn extend(&mut self, items: &[T]) -> io::Result<()> {
        for item in items {
            bincode::options()
                .serialize_into(&mut self.0, item)
                .map_err(io::Error::other)?;
        }
        self.0.flush()
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = io::Result<T>> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, FromStart(self.0.get_ref(), 0));
        std::iter::from_fn(move || match reader.fill_buf() {
            Ok([]) => None,
            Ok(_) => Some(
                bincode::options()
                    .deserialize_from(&mut reader)
                    .map_err(io::Error::other),
            ),
            Err(error) => Some(Err(error)),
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
