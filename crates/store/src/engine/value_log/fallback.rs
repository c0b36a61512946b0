//! If sled turns out to be damaged while the engine is open, an index in memory, read from the
//! manifest, takes its place until a new one is built.
//!
//! The index maps keys to locations in the value files. The manifest is a file with a second copy
//! of it, and an `IndexImage` is a loaded copy with its digest.

use std::sync::atomic::Ordering;

use super::{Engine, EngineError, ValueLog, image::IndexImage};

impl ValueLog {
    /// Runs `call` on the index. If it finds corruption, marks the index as damaged.
    pub(super) fn with_index<T>(
        &self,
        call: impl FnOnce(&dyn Engine) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let index = self.index.read().clone();
        call(&*index).inspect_err(|error| {
            if matches!(error, EngineError::Corrupt(_)) {
                self.is_index_damaged.store(true, Ordering::Relaxed);
            }
        })
    }

    pub(super) fn sync_index(&self) -> Result<(), EngineError> {
        self.with_index(|index| index.sync())
    }

    /// Runs an operation. If it fails in a way that a damaged index could explain, replaces the
    /// index if necessary, and retries once. The caller must hold no lock of the engine.
    pub(super) fn with_index_fallback<T>(
        &self,
        operation: impl Fn() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        match operation() {
            // Retry even if the flag is clear, because another thread may have replaced the index.
            Err(error @ (EngineError::Corrupt(_) | EngineError::Stopped(_))) => {
                if self.is_index_damaged.load(Ordering::Relaxed) {
                    self.replace_index(error)?;
                }
                operation()
            }
            result => result,
        }
    }

    /// Replaces the damaged index with one in memory, and schedules a rebuild. Returns `cause` if
    /// the manifest does not have the last committed state either.
    fn replace_index(&self, cause: EngineError) -> Result<(), EngineError> {
        let mut writer = self.writer.lock();
        // Another thread may have replaced it while this one waited for the lock.
        if !self.is_index_damaged.load(Ordering::Relaxed) {
            return Ok(());
        }

        let committed_digest = writer
            .manifest
            .as_ref()
            .and_then(|manifest| manifest.digest);
        let Some(image) = IndexImage::from_manifest(&*self.manifest_dir)?
            .filter(|image| Some(image.digest) == committed_digest)
        else {
            return Err(cause);
        };

        tracing::warn!("rebuilding the store's index from the manifest; check the disk: {cause}");
        *self.recovered_error.lock() = Some(cause);
        *self.index.write() = image.index;
        self.is_index_damaged.store(false, Ordering::Relaxed);
        // A rebuild in progress starts again from the new index.
        writer.rebuild = None;
        writer.needs_rebuild = true;
        Ok(())
    }
}
