//! Finds the live generation at a start, even if `CURRENT` is missing, damaged or an older copy.

use std::{fs, ops::Bound};

use kv_wal::internals::incidents;

use super::{DiskHome, Verify, generations};
use crate::{
    current::{Current, FIRST, PLAIN_FORMAT, SLED_FORMAT},
    engine::{Batch, Engine, EngineError, SledEngine, ValueLog},
    load::applied_index,
};

/// Size of the batches in which a store of format 2 is copied.
const COPY_BYTES: u64 = 1 << 20;

/// How the live generation is found at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// Open the generation that `CURRENT` names, or create the first one.
    Named,
    /// Convert the named generation from format 2.
    Convert,
    /// Take the newest complete generation.
    Search,
}

impl Way {
    fn choose(format: Option<u32>, current: Current, present: &[u64]) -> Way {
        let exists = present.contains(&current.generation);
        match format {
            Some(SLED_FORMAT) if exists || present.is_empty() => Way::Convert,
            Some(_) if exists || (present.is_empty() && current == FIRST) => Way::Named,
            _ => Way::Search,
        }
    }
}

impl DiskHome {
    /// Opens and verifies the live generation, and then removes all others.
    pub(super) fn recover<T>(&self, verify: Verify<'_, T>) -> Result<(ValueLog, T), EngineError> {
        let current = *self.current.lock();
        let present: Vec<_> = generations(&self.dir)?
            .into_iter()
            .map(|(number, _)| number)
            .collect();
        let opened = match Way::choose(self.found_format, current, &present) {
            Way::Named => self.open_engine(current.generation, verify)?,
            Way::Convert => self.convert(current, verify)?,
            Way::Search => self.search(&present, verify)?,
        };
        for (number, path) in generations(&self.dir)? {
            if number != self.current.lock().generation {
                tracing::info!(dir = %path.display(), "removing an abandoned generation");
                fs::remove_dir_all(path)?;
            }
        }
        Ok(opened)
    }

    fn search<T>(
        &self,
        present: &[u64],
        verify: Verify<'_, T>,
    ) -> Result<(ValueLog, T), EngineError> {
        // The applied index is the last thing that the installation of a snapshot writes.
        let verify = |engine: &dyn Engine| match applied_index(engine) {
            0 => Err(EngineError::Corrupt("it is incomplete".into())),
            _ => verify(engine),
        };
        let named = *self.current.lock();
        let mut reason = match self.found_format {
            Some(_) => format!(
                "generation {} is missing, in which log index {} had been made durable",
                named.generation, named.durable_index
            ),
            None => "the file CURRENT is missing or damaged".to_owned(),
        };
        for &generation in present.iter().rev() {
            match self.open_engine(generation, &verify) {
                Ok((engine, verified)) => {
                    incidents::warn(
                        &self.dir,
                        format!("continuing with the verified generation {generation}: {reason}"),
                    );
                    let durable_index = applied_index(&engine);
                    self.name(
                        &engine,
                        Current {
                            generation,
                            durable_index,
                        },
                    )?;
                    return Ok((engine, verified));
                }
                Err(EngineError::Corrupt(why)) => {
                    reason = format!("{reason}; generation {generation}: {why}")
                }
                Err(error) => return Err(error),
            }
        }
        Err(EngineError::Corrupt(reason))
    }

    /// After a crash, either the original or the copy is live.
    fn convert<T>(
        &self,
        current: Current,
        verify: Verify<'_, T>,
    ) -> Result<(ValueLog, T), EngineError> {
        tracing::info!(dir = %self.dir.display(), "converting the store to format {PLAIN_FORMAT}");
        let old = SledEngine::open(&self.generation_dir(current.generation), &self.sled)?;
        let generation = current.generation + 1;
        let dir = self.generation_dir(generation);
        if dir.try_exists()? {
            verify(&old)?;
            fs::remove_dir_all(dir)?;
        }
        let (engine, ()) = self.open_engine(generation, &|_| Ok(()))?;
        let mut batch = Batch::default();
        for pair in old.scan((Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            batch.put(key, value);
            if batch.bytes() >= COPY_BYTES {
                engine.batch(&std::mem::take(&mut batch))?;
            }
        }
        engine.batch(&batch)?;
        let verified = verify(&engine)?;
        self.name(
            &engine,
            Current {
                generation,
                ..current
            },
        )?;
        Ok((engine, verified))
    }

    /// Makes an engine durable, and then the live one.
    fn name(&self, engine: &ValueLog, current: Current) -> Result<(), EngineError> {
        engine.sync()?;
        self.write(current)?;
        *self.current.lock() = current;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        SledOptions,
        current::{FORMAT, text},
        home::Home,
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
        let everything = (Bound::Unbounded, Bound::Unbounded);
        let pairs = |engine: &dyn Engine| {
            engine
                .scan(everything)
                .collect::<Result<Vec<_>, _>>()
                .expect("reads")
        };
        let old = SledEngine::open(&dir.join("generation-4"), &options).expect("opens");
        old.batch(&batch).expect("room");
        let expected = pairs(&old);
        drop(old);
        let current = Current {
            generation: 4,
            durable_index: 17,
        };
        fs::write(dir.join("CURRENT"), text(SLED_FORMAT, current)).expect("writes");
        // The remains of an interrupted copy.
        fs::create_dir_all(dir.join("generation-5/values")).expect("makes a directory");
        fs::write(dir.join("generation-5/values/00000001.values"), "half").expect("writes");

        let home = Home::open(dir, options.clone(), FORMAT).expect("opens");
        let rejected = home.open_live::<()>(&|_| Err(EngineError::Corrupt("wrong".into())));
        assert!(rejected.is_err() && dir.join("generation-4/db").exists());
        let (engine, generation, ()) = home.open_live(&|_| Ok(())).expect("opens");
        assert_eq!(
            home.current(),
            Current {
                generation: 5,
                durable_index: 17
            }
        );
        assert_eq!(pairs(&*engine), expected);
        assert!(!dir.join("generation-4").exists());
        drop((engine, generation, home));
        let home = Home::open(dir, options, FORMAT).expect("opens again");
        assert_eq!(
            pairs(&*home.open_live(&|_| Ok(())).expect("opens").0),
            expected
        );
    }
}
