//! Compresses data with the newest dictionary, and skips data that does not shrink.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, CDict, compress_bound};

use super::{
    Coding, Dictionaries, INPUT_BYTES_MAX, ZSTD_LEVEL,
    training::{DICTIONARY_BYTES_MAX, DictionaryTrainer, TrainingSample},
};
use crate::{
    engine::{Batch, Engine},
    error::StoreFault,
};

/// Below this, zstd's header takes most of what it saves.
const INPUT_BYTES_MIN: usize = 64;
/// After this many inputs in a row that did not shrink, the compressor begins to skip inputs.
const FAILURES_TOLERATED: u32 = 4;
/// The number of skipped inputs doubles with each further failure, up to 2 to the power of this.
const SKIP_SHIFT_MAX: u32 = 7;

/// Compresses frames, which are runs of records, and trains dictionaries on them. It is the only
/// writer of a store's dictionaries.
pub(crate) struct Compressor {
    dictionaries: Arc<Dictionaries>,
    context: CCtx<'static>,
    /// The dictionary with the highest number that is not retiring.
    newest_dictionary: Option<(u32, CDict<'static>)>,
    /// The numbers of the dictionaries that are being replaced. No new frame may use them.
    retiring: BTreeSet<u32>,
    trainer: DictionaryTrainer,
    /// Inputs in a row that did not shrink.
    consecutive_failures: u32,
    /// How many inputs to store without trying to compress them, after repeated failures. Encrypted
    /// values thus cost almost nothing.
    inputs_to_skip: u32,
    output: Vec<u8>,
}

impl Compressor {
    /// `sample_bytes` is how much data a dictionary is trained on.
    pub(crate) fn new(dictionaries: Arc<Dictionaries>, sample_bytes: usize) -> Compressor {
        // `select_newest_dictionary` below sets the real count.
        let dictionary_count = 0;
        let mut compressor = Compressor {
            context: CCtx::create(),
            newest_dictionary: None,
            retiring: BTreeSet::new(),
            trainer: DictionaryTrainer::new(sample_bytes, dictionary_count),
            dictionaries,
            consecutive_failures: 0,
            inputs_to_skip: 0,
            output: Vec::new(),
        };
        compressor.select_newest_dictionary();
        compressor
    }

    /// The numbers of the dictionaries that are not retiring.
    fn active_numbers(&self) -> BTreeSet<u32> {
        &self.dictionaries.numbers() - &self.retiring
    }

    fn select_newest_dictionary(&mut self) {
        self.newest_dictionary = self.active_numbers().into_iter().rev().find_map(|number| {
            let dictionary = self.dictionaries.get(number).ok()?;
            Some((number, CDict::try_create(&dictionary, ZSTD_LEVEL)?))
        });

        self.consecutive_failures = 0;
        self.inputs_to_skip = 0;
        self.discard_sample();
    }

    /// Drops the training sample, so that no later dictionary contains anything of the inputs so
    /// far.
    pub(crate) fn discard_sample(&mut self) {
        self.trainer.reset(self.active_numbers().len() as u32);
    }

    pub(crate) fn dictionaries(&self) -> &Dictionaries {
        &self.dictionaries
    }

    /// Compresses records if that saves enough, and offers them for training.
    /// Returns the bytes to store.
    pub(crate) fn compress_records(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        if plain.len() >= INPUT_BYTES_MIN {
            let compressed = self.compress_or_skip(plain);
            // A small input that does not shrink alone may do so with a dictionary. For a large
            // one, training would be wasted.
            if compressed.is_some() || plain.len() <= DICTIONARY_BYTES_MAX {
                self.trainer.observe_input(plain);
            }
            if let Some(compressed) = compressed {
                return compressed;
            }
        }

        (Coding::Plain, Bytes::copy_from_slice(plain))
    }

    /// Whether [`Compressor::compress_records`] would not even read an input of this size. It then
    /// counts as skipped, and the caller stores it as it is.
    pub(crate) fn skip_unread(&mut self, plain_bytes: usize) -> bool {
        let is_skipped = plain_bytes > DICTIONARY_BYTES_MAX && self.inputs_to_skip > 0;
        if is_skipped {
            self.inputs_to_skip -= 1;
        }
        is_skipped
    }

    /// `None` if the input does not shrink, or is skipped because many before it did not.
    fn compress_or_skip(&mut self, plain: &[u8]) -> Option<(Coding, Bytes)> {
        if let Some(remaining) = self.inputs_to_skip.checked_sub(1) {
            self.inputs_to_skip = remaining;
            return None;
        }

        let with_dictionary = true;
        let compressed = self.try_compress(plain, with_dictionary);
        if compressed.is_some() {
            self.consecutive_failures = 0;
        } else {
            self.consecutive_failures = self.consecutive_failures.saturating_add(1);
            self.inputs_to_skip = match self.consecutive_failures.checked_sub(FAILURES_TOLERATED) {
                Some(excess) => 1 << excess.min(SKIP_SHIFT_MAX),
                None => 0,
            };
        }
        compressed
    }

    /// Like [`Compressor::compress_records`], for records that have shrunk before. They are never
    /// skipped.
    pub(crate) fn recompress_records(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        self.trainer.observe_input(plain);
        let with_dictionary = true;
        self.try_compress(plain, with_dictionary)
            .unwrap_or_else(|| (Coding::Plain, Bytes::copy_from_slice(plain)))
    }

    /// Compresses other data if that saves enough, without using or training a dictionary.
    pub(crate) fn compress_without_dictionary(&mut self, plain: &[u8]) -> (Coding, Bytes) {
        let with_dictionary = false;
        self.try_compress(plain, with_dictionary)
            .unwrap_or_else(|| (Coding::Plain, Bytes::copy_from_slice(plain)))
    }

    /// `None` unless it saves an eighth, which justifies the cost of decompressing at every read.
    fn try_compress(&mut self, plain: &[u8], with_dictionary: bool) -> Option<(Coding, Bytes)> {
        if plain.len() > INPUT_BYTES_MAX {
            return None;
        }

        self.output.clear();
        self.output.reserve(compress_bound(plain.len()));
        let (coding, length) = match &self.newest_dictionary {
            Some((number, newest)) if with_dictionary => (
                Coding::Dictionary(*number),
                self.context
                    .compress_using_cdict(&mut self.output, plain, newest),
            ),
            _ => (
                Coding::Zstd,
                self.context.compress(&mut self.output, plain, ZSTD_LEVEL),
            ),
        };

        let saves_enough = length.is_ok_and(|length| length <= plain.len() - plain.len() / 8);
        saves_enough.then(|| (coding, Bytes::copy_from_slice(&self.output)))
    }

    /// Trains a dictionary if the sample is complete, which takes about a tenth of a second, and
    /// uses it if it is better than the last one.
    pub(crate) fn train_if_due(&mut self, engine: &dyn Engine) -> Result<(), StoreFault> {
        let newest = self.newest_dictionary.as_ref().map(|(_, newest)| newest);
        if let Some(dictionary) = self
            .trainer
            .train_if_sample_complete(&mut self.context, newest)
        {
            let number = self.add_dictionary(engine, &dictionary)?;
            tracing::debug!(number, "learned a dictionary");
        }
        Ok(())
    }

    /// Makes a dictionary the newest of this store, and returns its number here.
    pub(crate) fn add_dictionary(
        &mut self,
        engine: &dyn Engine,
        dictionary: &Bytes,
    ) -> Result<u32, StoreFault> {
        // To become the newest, it needs a higher number than all active dictionaries.
        let highest_active = self.active_numbers().pop_last();
        let number = self
            .dictionaries
            .persist(engine, dictionary, highest_active)?;
        self.select_newest_dictionary();
        Ok(number)
    }

    /// Stops using these dictionaries. If no other remains, trains one on `sample`.
    pub(crate) fn begin_retiring(
        &mut self,
        engine: &dyn Engine,
        numbers: &BTreeSet<u32>,
        sample: &TrainingSample,
    ) -> Result<(), StoreFault> {
        self.retiring = numbers & &self.dictionaries.numbers();
        self.select_newest_dictionary();

        let dictionary_to_beat = None;
        if self.newest_dictionary.is_none()
            && let Some(dictionary) = sample.train(&mut self.context, dictionary_to_beat)
        {
            self.add_dictionary(engine, &dictionary)?;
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

    fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
        let mut output = vec![0; length];
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(&seed.to_le_bytes())
            .finalize_xof()
            .fill(&mut output);
        output
    }

    /// Values of one kind share most of their bytes, but none can be compressed alone.
    fn sample_value(kind: u64, number: u64) -> Vec<u8> {
        [
            random_bytes(kind, 300),
            random_bytes(number + 1_000, 16),
            random_bytes(kind + 100, 300),
        ]
        .concat()
    }

    fn compress_and_train(
        compressor: &mut Compressor,
        engine: &MemEngine,
        inputs: impl Iterator<Item = Vec<u8>>,
    ) {
        for input in inputs {
            compressor.compress_records(&input);
            compressor.train_if_due(engine).unwrap();
        }
    }

    #[test]
    fn each_kind_of_data_gets_a_dictionary_and_old_ones_stay_readable() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        assert_eq!(
            compressor.compress_records(&sample_value(1, 0)).0,
            Coding::Plain
        );

        let mut stored = Vec::new();
        for (kind, value_count) in [(1, 600), (2, 1_000)] {
            compress_and_train(
                &mut compressor,
                &engine,
                (0..value_count).map(|number| sample_value(kind, number)),
            );
            let plain = sample_value(kind, 9_999);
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

        // Decompression fails with the wrong dictionary, or with the wrong length.
        let (coding, bytes, plain) = &stored[0];
        for wrong_coding in [Coding::Zstd, Coding::Dictionary(1), Coding::Dictionary(2)] {
            assert!(
                dictionaries
                    .decompress(wrong_coding, bytes, plain.len())
                    .is_err()
            );
        }
        assert!(
            dictionaries
                .decompress(*coding, bytes, plain.len() + 1)
                .is_err()
        );
    }

    #[test]
    fn sample_of_earlier_data_does_not_displace_an_added_dictionary() {
        let source_engine = MemEngine::default();
        let engine = MemEngine::default();
        let mut source = Compressor::new(Arc::default(), SAMPLE_BYTES);
        compress_and_train(
            &mut source,
            &source_engine,
            (0..100).map(|number| sample_value(2, number)),
        );

        // 58 values almost fill a sample. The ten below would complete it, if it were kept.
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        compress_and_train(
            &mut compressor,
            &engine,
            (0..58).map(|number| sample_value(1, number)),
        );

        let added_number = compressor.add_dictionary(&engine, &source.dictionaries.get(0).unwrap());
        compress_and_train(
            &mut compressor,
            &engine,
            (0..10).map(|number| sample_value(2, number)),
        );

        assert_eq!(
            (
                added_number.unwrap(),
                compressor.dictionaries.numbers().len()
            ),
            (0, 1)
        );
    }

    #[test]
    fn large_inputs_that_do_not_shrink_yield_no_dictionary() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), 16 * DICTIONARY_BYTES_MAX);
        let large = random_bytes(1, 2 * DICTIONARY_BYTES_MAX);
        compress_and_train(&mut compressor, &engine, std::iter::repeat_n(large, 100));
        assert_eq!(compressor.dictionaries.numbers().len(), 0);
    }

    #[test]
    fn large_compressible_inputs_yield_a_dictionary_even_among_incompressible_ones() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), 16 * DICTIONARY_BYTES_MAX);
        let bytes = 2 * DICTIONARY_BYTES_MAX;
        let compressible = random_bytes(0, bytes / 8).repeat(8);
        let alternating =
            (1..100).flat_map(|seed| [random_bytes(seed, bytes), compressible.clone()]);

        compress_and_train(&mut compressor, &engine, alternating);
        assert_eq!(compressor.dictionaries.numbers().len(), 1);
    }

    #[test]
    fn incompressible_inputs_are_mostly_skipped_and_compression_resumes_for_text() {
        let engine = MemEngine::default();
        let mut compressor = Compressor::new(Arc::default(), SAMPLE_BYTES);
        compress_and_train(
            &mut compressor,
            &engine,
            (0..2_000).map(|seed| random_bytes(seed, 500)),
        );

        assert!(
            compressor.consecutive_failures < 30,
            "{} attempts",
            compressor.consecutive_failures
        );
        assert_eq!(compressor.dictionaries.numbers().len(), 0);

        let text = [b'a'; 500];
        let skipped = (0..).take_while(|_| compressor.compress_records(&text).0 == Coding::Plain);
        assert!(skipped.count() <= 1 << SKIP_SHIFT_MAX);
    }
}
