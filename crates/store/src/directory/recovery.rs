//! Finds the live generation at a start, even if `CURRENT` is missing, damaged or an older copy.
//!
//! A generation is one complete copy of the store's data, in a numbered directory. The file
//! `CURRENT` names the live one. Format 2 kept all data in sled; later formats use the engine
//! `ValueLog`, which keeps values in files of its own.

use std::{fs, ops::Bound};

use kv_wal::incidents;

use super::{DiskDir, VerifyFn, accept_any_contents, list_generations};
use crate::{
    current::{CurrentGeneration, FIRST_GENERATION, SLED_FORMAT, UNCOMPRESSED_FORMAT},
    engine::{Batch, Engine, EngineError, SledEngine, ValueLog},
    load::applied_index,
};

/// Size of the batches in which a store of format 2 is copied.
const COPY_BATCH_BYTES: u64 = 1 << 20;

/// How the live generation is found at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecoveryMode {
    /// Open the generation that `CURRENT` names, or create the first one.
    OpenCurrent,
    /// Convert the named generation from format 2.
    ConvertFromSledFormat,
    /// Take the newest complete generation.
    SearchNewestComplete,
}

impl RecoveryMode {
    /// `format` is `None` if `CURRENT` is missing or damaged. Otherwise the generation that it
    /// names is used, if that exists. It may also be absent from a new store, because `CURRENT` is
    /// written before the first generation is created.
    fn choose(
        format: Option<u32>,
        current: CurrentGeneration,
        existing_generations: &[u64],
    ) -> RecoveryMode {
        let exists = existing_generations.contains(&current.generation);
        let is_new_store = existing_generations.is_empty() && current == FIRST_GENERATION;
        match format {
            Some(SLED_FORMAT) if exists || existing_generations.is_empty() => {
                RecoveryMode::ConvertFromSledFormat
            }
            Some(_) if exists || is_new_store => RecoveryMode::OpenCurrent,
            _ => RecoveryMode::SearchNewestComplete,
        }
    }
}

impl DiskDir {
    /// Opens and verifies the live generation, and then removes all others.
    pub(super) fn recover<T>(&self, verify: VerifyFn<'_, T>) -> Result<(ValueLog, T), EngineError> {
        let current = *self.current.lock();
        let existing_generations: Vec<_> = list_generations(&self.dir)?
            .into_iter()
            .map(|(number, _)| number)
            .collect();
        let opened = match RecoveryMode::choose(self.format_at_open, current, &existing_generations)
        {
            RecoveryMode::OpenCurrent => self.open_engine(current.generation, verify)?,
            RecoveryMode::ConvertFromSledFormat => {
                self.convert_from_sled_format(current, verify)?
            }
            RecoveryMode::SearchNewestComplete => {
                self.open_newest_complete(&existing_generations, verify)?
            }
        };

        for (number, path) in list_generations(&self.dir)? {
            if number != self.current.lock().generation {
                tracing::info!(dir = %path.display(), "removing an abandoned generation");
                fs::remove_dir_all(path)?;
            }
        }
        Ok(opened)
    }

    /// Opens the newest generation that is complete and passes `verify`, and makes it the live one.
    fn open_newest_complete<T>(
        &self,
        existing_generations: &[u64],
        verify: VerifyFn<'_, T>,
    ) -> Result<(ValueLog, T), EngineError> {
        // The installation of a snapshot writes the applied index last, so 0 means incomplete.
        let verify_complete = |engine: &dyn Engine| match applied_index(engine) {
            0 => Err(EngineError::Corrupt("it is incomplete".into())),
            _ => verify(engine),
        };

        let current = *self.current.lock();
        let mut reason = match self.format_at_open {
            Some(_) => format!(
                "generation {} is missing, in which log index {} had been made durable",
                current.generation, current.durable_index
            ),
            None => "the file CURRENT is missing or damaged".to_owned(),
        };

        for &generation in existing_generations.iter().rev() {
            match self.open_engine(generation, &verify_complete) {
                Ok((engine, verified)) => {
                    // Logs the warning, and records it for the node's status.
                    incidents::warn(
                        &self.dir,
                        format!("continuing with the verified generation {generation}: {reason}"),
                    );
                    let durable_index = applied_index(&engine);
                    self.make_live(
                        &engine,
                        CurrentGeneration {
                            generation,
                            durable_index,
                        },
                    )?;
                    return Ok((engine, verified));
                }
                Err(EngineError::Corrupt(cause)) => {
                    reason = format!("{reason}; generation {generation}: {cause}")
                }
                Err(error) => return Err(error),
            }
        }
        Err(EngineError::Corrupt(reason))
    }

    /// Copies a generation of format 2 into a new one. After a crash, either the original or the
    /// copy is live.
    fn convert_from_sled_format<T>(
        &self,
        current: CurrentGeneration,
        verify: VerifyFn<'_, T>,
    ) -> Result<(ValueLog, T), EngineError> {
        tracing::info!(dir = %self.dir.display(), "converting the store to format {UNCOMPRESSED_FORMAT}");
        let old_engine =
            SledEngine::open(&self.generation_dir(current.generation), &self.sled_options)?;

        let generation = current.generation + 1;
        let dir = self.generation_dir(generation);
        // Remove an interrupted copy, but only if the original is intact.
        if dir.try_exists()? {
            verify(&old_engine)?;
            fs::remove_dir_all(dir)?;
        }

        let (engine, ()) = self.open_engine(generation, &accept_any_contents)?;
        let mut batch = Batch::default();
        for pair in old_engine.scan((Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            batch.put(key, value);
            if batch.bytes() >= COPY_BATCH_BYTES {
                engine.batch(&std::mem::take(&mut batch))?;
            }
        }
        engine.batch(&batch)?;

        let verified = verify(&engine)?;
        self.make_live(
            &engine,
            CurrentGeneration {
                generation,
                ..current
            },
        )?;
        Ok((engine, verified))
    }

    /// Makes an engine durable, and then the live one.
    fn make_live(&self, engine: &ValueLog, current: CurrentGeneration) -> Result<(), EngineError> {
        engine.sync()?;
        self.save_current(current)?;
        *self.current.lock() = current;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        SledOptions,
        current::{NEWEST_FORMAT, encode_current},
        directory::StoreDir,
    };

    #[test]
    fn a_store_of_the_old_format_is_copied() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        let options = SledOptions::default();
        let mut batch = Batch::default();
        for (number, bytes) in [0, 10, 2_000, 300_000].into_iter().enumerate() {
            batch.put(vec![number as u8].into(), vec![7; bytes].into());
        }
        let all_keys = (Bound::Unbounded, Bound::Unbounded);
        let read_pairs = |engine: &dyn Engine| {
            engine
                .scan(all_keys)
                .collect::<Result<Vec<_>, _>>()
                .expect("reads")
        };

        let old_engine = SledEngine::open(&dir.join("generation-4"), &options).expect("opens");
        old_engine.batch(&batch).expect("room");
        let expected = read_pairs(&old_engine);
        drop(old_engine);

        let current = CurrentGeneration {
            generation: 4,
            durable_index: 17,
        };
        fs::write(dir.join("CURRENT"), encode_current(SLED_FORMAT, current)).expect("writes");
        // The remains of an interrupted copy.
        fs::create_dir_all(dir.join("generation-5/values")).expect("makes a directory");
        fs::write(dir.join("generation-5/values/00000001.values"), "half").expect("writes");

        let store_dir = StoreDir::open(dir, options.clone(), NEWEST_FORMAT).expect("opens");
        let rejected = store_dir.open_live::<()>(&|_| Err(EngineError::Corrupt("wrong".into())));
        assert!(rejected.is_err() && dir.join("generation-4/db").exists());

        let (engine, generation, ()) = store_dir.open_live(&|_| Ok(())).expect("opens");
        assert_eq!(
            store_dir.current(),
            CurrentGeneration {
                generation: 5,
                durable_index: 17
            }
        );
        assert_eq!(read_pairs(&*engine), expected);
        assert!(!dir.join("generation-4").exists());

        drop((engine, generation, store_dir));
        let store_dir = StoreDir::open(dir, options, NEWEST_FORMAT).expect("opens again");
        assert_eq!(
            read_pairs(&*store_dir.open_live(&|_| Ok(())).expect("opens").0),
            expected
        );
    }
}
