//! Compresses data with the newest dictionary, and skips data that does not shrink.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, CDict, compress_bound};

use super::{
    Coding, Dictionaries, INPUT_BYTES_MAX, LEVEL,
    training::{DICTIONARY_BYTES_MAX, Sample, Training},
};
use crate::{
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
    /// The dictionary with the highest number that is not retiring.
    newest: Option<(u32, CDict<'static>)>,
    /// The dictionaries that no new frame may use.
    retiring: BTreeSet<u32>,
    training: Training,
    /// Inputs in a row that did not shrink, and how many to skip because of that. Encrypted values
    /// thus cost almost nothing.
    failures: u32,
    skipping: u32,
    output: Vec<u8>,
}

impl Compressor {
    /// `sample_bytes` is how much data a dictionary is learned from.
    pub(crate) fn new(dictionaries: Arc<Dictionaries>, sample_bytes: usize) -> Compressor {
        let mut compressor = Compressor {
            context: CCtx::create(),
            newest: None,
            retiring: BTreeSet::new(),
            training: Training::new(sample_bytes, 0),
            dictionaries,
            failures: 0,
            skipping: 0,
            output: Vec::new(),
        };
        compressor.choose_newest();
        compressor
    }

    fn staying(&self) -> BTreeSet<u32> {
        &self.dictionaries.numbers() - &self.retiring
    }

    fn choose_newest(&mut self) {
        self.newest = self.staying().into_iter().rev().find_map(|number| {
            let dictionary = self.dictionaries.get(number).ok()?;
            Some((number, CDict::try_create(&dictionary, LEVEL)?))
        });
        self.failures = 0;
        self.skipping = 0;
        self.drop_sample();
    }

    /// No later dictionary contains anything of the inputs so far.
    pub(crate) fn drop_sample(&mut self) {
        self.training.start_over(self.staying().len() as u32);
    }

    pub(crate) fn dictionaries(&self) -> &Dictionaries {
        &self.dictionaries
    }

    /// The form in which to store records.
    pub(crate) fn compress_records(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        if plain.len() >= INPUT_BYTES_MIN {
            let compressed = self.compress_or_skip(plain);
            // A small input that does not shrink alone may do so with a dictionary. For a large
            // one, training would be wasted.
            if compressed.is_some() || plain.len() <= DICTIONARY_BYTES_MAX {
                self.training.note(plain);
            }
            if let Some(compressed) = compressed {
                return compressed;
            }
        }
        (Coding::Plain, Bytes::copy_from_slice(plain))
    }

    /// `None` if the input does not shrink, or is skipped because many before it did not.
    fn compress_or_skip(&mut self, plain: &[u8]) -> Option<(Coding, Bytes)> {
        if let Some(skipping) = self.skipping.checked_sub(1) {
            self.skipping = skipping;
            return None;
        }
        let compressed = self.try_compress(plain, true);
        if compressed.is_some() {
            self.failures = 0;
        } else {
            self.failures = self.failures.saturating_add(1);
            let beyond = self.failures.checked_sub(FAILURES_TOLERATED);
            self.skipping = beyond.map_or(0, |beyond| 1 << beyond.min(SKIP_SHIFT_MAX));
        }
        compressed
    }

    /// Like [`Compressor::compress_records`], for records that have shrunk before. They are never
    /// skipped.
    pub(crate) fn recompress_records(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        self.training.note(plain);
        self.try_compress(plain, true)
            .unwrap_or_else(|| (Coding::Plain, Bytes::copy_from_slice(plain)))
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
            Some((number, newest)) => (
                Coding::Dictionary(*number),
                self.context
                    .compress_using_cdict(&mut self.output, plain, newest),
            ),
            None => (
                Coding::Zstd,
                self.context.compress(&mut self.output, plain, LEVEL),
            ),
        };
        let is_worth_it = length.is_ok_and(|length| length <= plain.len() - plain.len() / 8);
        is_worth_it.then(|| (coding, Bytes::copy_from_slice(&self.output)))
    }

    /// Now and then learns a dictionary, which takes about a tenth of a second, and uses it if it
    /// is better than the last one.
    pub(crate) fn learn(&mut self, engine: &dyn Engine) -> Result<(), StoreFault> {
        let newest = self.newest.as_ref().map(|(_, newest)| newest);
        if let Some(dictionary) = self.training.train(&mut self.context, newest) {
            let number = self.adopt(engine, &dictionary)?;
            tracing::debug!(number, "learned a dictionary");
        }
        Ok(())
    }

    /// Makes a dictionary the newest of this store, and returns its number here.
    pub(crate) fn adopt(
        &mut self,
        engine: &dyn Engine,
        dictionary: &Bytes,
    ) -> Result<u32, StoreFault> {
        let number = self
            .dictionaries
            .store(engine, dictionary, self.staying().pop_last())?;
        self.choose_newest();
        Ok(number)
    }

    /// Stops using these dictionaries. If no other is left, learns one from `sample`.
    pub(crate) fn begin_retiring(
        &mut self,
        engine: &dyn Engine,
        numbers: &BTreeSet<u32>,
        sample: &Sample,
    ) -> Result<(), StoreFault> {
        self.retiring = numbers & &self.dictionaries.numbers();
        self.choose_newest();
        if self.newest.is_none()
            && let Some(dictionary) = sample.train(&mut self.context, None)
        {
            self.adopt(engine, &dictionary)?;
        }
        Ok(())
    }

    pub(crate) fn is_retiring(&self, coding: Coding) -> bool {
        matches!(coding, Coding::Dictionary(number) if self.retiring.contains(&number))
    }

    /// Removes the retiring dictionaries, atomically with `batch`. All their frames must have been
    /// recompressed.
    pub(crate) fn finish_retiring(
        &mut self,
        engine: &dyn Engine,
        batch: Batch,
    ) -> Result<(), StoreFault> {
        self.dictionaries.retire(engine, &self.retiring, batch)?;
        self.retiring.clear();
        Ok(())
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
        hasher
            .update(&seed.to_le_bytes())
            .finalize_xof()
            .fill(&mut noise);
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

    fn feed(
        compressor: &mut Compressor,
        engine: &MemEngine,
        inputs: impl Iterator<Item = Vec<u8>>,
    ) {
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
        assert_eq!(dictionaries.numbers().len(), 2, "one for each kind");
        for (coding, bytes, plain) in &stored {
            assert_eq!(
                dictionaries
                    .decompress(*coding, bytes, plain.len())
                    .unwrap(),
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
        let theirs = MemEngine::default();
        let engine = MemEngine::default();
        let mut source = Compressor::new(Arc::default(), SAMPLE_BYTES);
        feed(
            &mut source,
            &theirs,
            (0..100).map(|number| object(2, number)),
        );
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        feed(
            &mut compressor,
            &engine,
            (0..58).map(|number| object(1, number)),
        );
        let adopted = compressor.adopt(&engine, &source.dictionaries.get(0).unwrap());
        feed(
            &mut compressor,
            &engine,
            (0..10).map(|number| object(2, number)),
        );
        assert_eq!(
            (adopted.unwrap(), compressor.dictionaries.numbers().len()),
            (0, 1)
        );
    }

    #[test]
    fn large_inputs_that_do_not_shrink_yield_no_dictionary() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), 16 * DICTIONARY_BYTES_MAX);
        let large = noise(1, 2 * DICTIONARY_BYTES_MAX);
        feed(&mut compressor, &engine, std::iter::repeat_n(large, 100));
        assert_eq!(compressor.dictionaries.numbers().len(), 0);
    }

    #[test]
    fn large_inputs_that_shrink_yield_a_dictionary_even_between_others() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), 16 * DICTIONARY_BYTES_MAX);
        let bytes = 2 * DICTIONARY_BYTES_MAX;
        let compressible = noise(0, bytes / 8).repeat(8);
        let alternating = (1..100).flat_map(|seed| [noise(seed, bytes), compressible.clone()]);
        feed(&mut compressor, &engine, alternating);
        assert_eq!(compressor.dictionaries.numbers().len(), 1);
    }

    #[test]
    fn noise_is_rarely_tried_and_text_after_it_is_compressed_again() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        feed(
            &mut compressor,
            &engine,
            (0..2_000).map(|seed| noise(seed, 500)),
        );
        assert!(compressor.failures < 30, "{} attempts", compressor.failures);
        assert_eq!(compressor.dictionaries.numbers().len(), 0);
        let text = [b'a'; 500];
        let skipped = (0..).take_while(|_| compressor.compress_records(&text).0 == Coding::Plain);
        assert!(skipped.count() <= 1 << SKIP_SHIFT_MAX);
    }
}
