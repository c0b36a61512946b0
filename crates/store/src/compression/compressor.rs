//! Compresses data with the newest dictionary, and skips data that does not shrink.

use std::sync::Arc;

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, CDict, compress_bound};

use super::{Coding, Dictionaries, INPUT_BYTES_MAX, LEVEL, training::Training};
use crate::{
    codec::{self, Key},
    engine::{Batch, Engine},
    error::StoreFault,
};

/// Below this, zstd's header takes most of what it saves.
const INPUT_BYTES_MIN: usize = 64;
/// After this many inputs in a row that did not shrink, inputs are skipped …
const FAILURES_TOLERATED: u32 = 4;
/// … twice as many after each further one, up to 2 to the power of this.
const SKIP_SHIFT_MAX: u32 = 7;

/// The only writer of a store's dictionaries.
pub(crate) struct Compressor {
    dictionaries: Arc<Dictionaries>,
    context: CCtx<'static>,
    newest: Option<CDict<'static>>,
    training: Training,
    /// Inputs in a row that did not shrink, and how many to skip because of that. Encrypted values thus cost almost nothing.
    failures: u32,
    skipping: u32,
    output: Vec<u8>,
}

impl Compressor {
    /// `sample_bytes` is how much data a dictionary is learned from.
    pub(crate) fn new(dictionaries: Arc<Dictionaries>, sample_bytes: usize) -> Compressor {
        Compressor {
            context: CCtx::create(),
            newest: dictionaries
                .newest()
                .and_then(|bytes| CDict::try_create(&bytes, LEVEL)),
            training: Training::new(sample_bytes, dictionaries.count()),
            dictionaries,
            failures: 0,
            skipping: 0,
            output: Vec::new(),
        }
    }

    pub(crate) fn dictionaries(&self) -> &Dictionaries {
        &self.dictionaries
    }

    /// The form in which to store records.
    pub(crate) fn compress_records(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        if plain.len() >= INPUT_BYTES_MIN {
            self.training.note(plain);
            if let Some(skipping) = self.skipping.checked_sub(1) {
                self.skipping = skipping;
            } else if let Some(compressed) = self.try_compress(plain, true) {
                self.failures = 0;
                return compressed;
            } else {
                self.failures = self.failures.saturating_add(1);
                let beyond = self.failures.checked_sub(FAILURES_TOLERATED);
                self.skipping = beyond.map_or(0, |beyond| 1 << beyond.min(SKIP_SHIFT_MAX));
            }
        }
        (Coding::Plain, Bytes::copy_from_slice(plain))
    }

    /// The form in which to store anything else, from which no dictionary should learn.
    pub(crate) fn compress(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        self.try_compress(plain, false)
            .unwrap_or_else(|| (Coding::Plain, Bytes::copy_from_slice(plain)))
    }

    /// `None` unless it saves an eighth, which pays for decompressing at every read.
    fn try_compress(&mut self, plain: &[u8], with_dictionary: bool) -> Option<(Coding, Bytes)> {
        if plain.len() > INPUT_BYTES_MAX {
            return None;
        }
        self.output.clear();
        self.output.reserve(compress_bound(plain.len()));
        let (coding, length) = match self.newest.as_ref().filter(|_| with_dictionary) {
            Some(newest) => (
                Coding::Dictionary(self.dictionaries.count() - 1),
                self.context.compress_using_cdict(&mut self.output, plain, newest),
            ),
            None => (
                Coding::Zstd,
                self.context.compress(&mut self.output, plain, LEVEL),
            ),
        };
        let is_worth_it = length.is_ok_and(|length| length <= plain.len() - plain.len() / 8);
        is_worth_it.then(|| (coding, Bytes::copy_from_slice(&self.output)))
    }

    /// Now and then learns a dictionary, which takes about a tenth of a second, and uses it if it is better than the last one.
    pub(crate) fn learn(&mut self, engine: &dyn Engine) -> Result<(), StoreFault> {
        let number = self.dictionaries.count();
        let Some((dictionary, prepared)) =
            self.training
                .train(&mut self.context, self.newest.as_ref(), number)
        else {
            return Ok(());
        };
        self.add(engine, dictionary.into(), Some(prepared))?;
        tracing::debug!(number, "learned a dictionary");
        Ok(())
    }

    /// Makes the dictionary of another store the newest of this one, and returns its number here.
    pub(crate) fn adopt(&mut self, engine: &dyn Engine, dictionary: Bytes) -> Result<u32, StoreFault> {
        let prepared = CDict::try_create(&dictionary, LEVEL);
        self.training.start_over(self.dictionaries.count() + 1);
        self.add(engine, dictionary, prepared)
    }

    /// The dictionary is written to the engine first, so no crash keeps a block without it.
    fn add(
        &mut self,
        engine: &dyn Engine,
        dictionary: Bytes,
        prepared: Option<CDict<'static>>,
    ) -> Result<u32, StoreFault> {
        let number = self.dictionaries.count();
        let key = Key::Dictionary(number).to_bytes();
        let mut batch = Batch::default();
        batch.put(key.clone(), codec::seal(&key, &dictionary));
        engine.batch(&batch)?;
        self.dictionaries.add(dictionary)?;
        (self.newest, self.failures, self.skipping) = (prepared, 0, 0);
        Ok(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::MemEngine;

    const SAMPLE_BYTES: usize = 32 << 10;

    fn noise(seed: u64, bytes: usize) -> Vec<u8> {
        let mut noise = vec![0; bytes];
        let mut hasher = blake3::Hasher::new();
        hasher.update(&seed.to_le_bytes()).finalize_xof().fill(&mut noise);
        noise
    }

    /// Objects of a kind share most of their bytes, but none can be compressed alone.
    fn object(kind: u64, number: u64) -> Vec<u8> {
        [
            noise(kind, 300),
            noise(number + 1_000, 16),
            noise(kind + 100, 300),
        ]
        .concat()
    }

    fn feed(compressor: &mut Compressor, engine: &MemEngine, inputs: impl Iterator<Item = Vec<u8>>) {
        for input in inputs {
            compressor.compress_records(&input);
            compressor.learn(engine).unwrap();
        }
    }

    #[test]
    fn dictionaries_follow_the_data_and_old_ones_stay_readable() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        assert_eq!(compressor.compress_records(&object(1, 0)).0, Coding::Plain);
        let mut stored = Vec::new();
        for (kind, objects) in [(1, 600), (2, 1_000)] {
            feed(
                &mut compressor,
                &engine,
                (0..objects).map(|number| object(kind, number)),
            );
            let plain = object(kind, 9_999);
            let (coding, bytes) = compressor.compress_records(&plain);
            assert!(bytes.len() < plain.len() / 8, "{} bytes", bytes.len());
            stored.push((coding, bytes, plain));
        }
        let dictionaries = Dictionaries::load(&engine).unwrap();
        assert_eq!(dictionaries.count(), 2, "one for each kind");
        for (coding, bytes, plain) in &stored {
            assert_eq!(
                dictionaries.decompress(*coding, bytes, plain.len()).unwrap(),
                plain
            );
        }
        let (_, bytes, plain) = &stored[0];
        for wrong in [Coding::Zstd, Coding::Dictionary(1), Coding::Dictionary(2)] {
            assert!(dictionaries.decompress(wrong, bytes, plain.len()).is_err());
        }
        assert!(
            dictionaries
                .decompress(stored[0].0, bytes, plain.len() + 1)
                .is_err()
        );
    }

    #[test]
    fn a_sample_of_earlier_data_does_not_displace_an_adopted_dictionary() {
        let (theirs, engine) = (MemEngine::default(), MemEngine::default());
        let mut source = Compressor::new(Arc::default(), SAMPLE_BYTES);
        feed(&mut source, &theirs, (0..100).map(|number| object(2, number)));
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        feed(&mut compressor, &engine, (0..58).map(|number| object(1, number)));
        let adopted = compressor.adopt(&engine, source.dictionaries.newest().unwrap());
        feed(&mut compressor, &engine, (0..10).map(|number| object(2, number)));
        assert_eq!((adopted.unwrap(), compressor.dictionaries.count()), (0, 1));
    }

    #[test]
    fn noise_is_rarely_tried_and_text_after_it_is_compressed_again() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        feed(&mut compressor, &engine, (0..2_000).map(|seed| noise(seed, 500)));
        assert!(compressor.failures < 30, "{} attempts", compressor.failures);
        assert_eq!(compressor.dictionaries.count(), 0);
        let text = [b'a'; 500];
        let skipped = (0..).take_while(|_| compressor.compress_records(&text).0 == Coding::Plain);
        assert!(skipped.count() <= 1 << SKIP_SHIFT_MAX);
    }
}
