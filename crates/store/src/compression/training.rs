//! Decides when to train a compression dictionary, on which data, and whether to keep the result.
//!
//! Intervals are measured in bytes written, not in time, so an idle store does nothing. The
//! interval grows after each failed attempt. It also grows with the number of dictionaries, which
//! stay until retired: with n in use, n² times the size of a sample must be written before the next
//! attempt. That allows about 150 dictionaries for a terabyte.

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, CDict, compress_bound, train_from_buffer};

use super::ZSTD_LEVEL;

/// A dictionary is at least this many times smaller than its sample.
const SAMPLE_TO_DICTIONARY_RATIO: usize = 16;
/// Maximum size of a dictionary. For the pods of Kubernetes, larger ones compress no better.
pub(super) const DICTIONARY_BYTES_MAX: usize = 32 << 10;
/// Only the beginning of a larger input is sampled. Later parts find their matches in earlier ones.
const SAMPLED_PREFIX_BYTES: usize = 16 << 10;
/// Every nth input is withheld from training, and used to evaluate the dictionary.
const VALIDATION_INTERVAL: usize = 8;
/// The longest wait after failed attempts, as a multiple of the sample size.
const BACKOFF_SAMPLES_MAX: u64 = 256;

/// Samples the compressor's inputs, and decides when to train a dictionary.
pub(super) struct DictionaryTrainer {
    /// The size at which a sample is complete.
    sample_bytes: usize,
    /// The number of dictionaries in use.
    dictionary_count: u32,
    bytes_until_next_sample: u64,
    /// The wait after the last attempt, in samples.
    backoff_samples: u64,
    sample: TrainingSample,
}

/// The data that a dictionary is trained on.
#[derive(Default)]
pub(crate) struct TrainingSample {
    training_set: InputSet,
    validation_set: InputSet,
}

/// Concatenated inputs and their lengths, as zstd's trainer takes them.
#[derive(Default)]
struct InputSet {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
}

impl DictionaryTrainer {
    /// For a store that has this many dictionaries.
    pub(super) fn new(sample_bytes: usize, dictionary_count: u32) -> DictionaryTrainer {
        let mut trainer = DictionaryTrainer {
            sample_bytes,
            dictionary_count,
            bytes_until_next_sample: 0,
            backoff_samples: 0,
            sample: TrainingSample::default(),
        };
        trainer.set_backoff(0);
        trainer
    }

    /// Skips `samples` times the sample size of input before the next sample is taken. With n
    /// dictionaries in use, the wait is at least n² samples.
    fn set_backoff(&mut self, samples: u64) {
        self.backoff_samples = samples
            .min(BACKOFF_SAMPLES_MAX)
            .max(u64::from(self.dictionary_count).pow(2));
        self.bytes_until_next_sample = self
            .backoff_samples
            .saturating_mul(self.sample_bytes as u64);
    }

    /// Drops the sample, and forgets the failed attempts.
    pub(super) fn reset(&mut self, dictionary_count: u32) {
        *self = DictionaryTrainer::new(self.sample_bytes, dictionary_count);
    }

    fn is_sample_complete(&self) -> bool {
        self.sample.bytes() >= self.sample_bytes
    }

    /// Counts an input, and adds it to the sample if one is being taken.
    pub(super) fn observe_input(&mut self, input: &[u8]) {
        if self.bytes_until_next_sample > 0 || self.is_sample_complete() {
            self.bytes_until_next_sample = self
                .bytes_until_next_sample
                .saturating_sub(input.len() as u64);
            return;
        }
        self.sample.add(input);
    }

    /// [`TrainingSample::train`], if a sample is complete.
    pub(super) fn train_if_sample_complete(
        &mut self,
        context: &mut CCtx<'_>,
        current_dictionary: Option<&CDict<'_>>,
    ) -> Option<Bytes> {
        if !self.is_sample_complete() {
            return None;
        }

        // Assume a failure, and wait four times as long. Adding a dictionary resets the trainer.
        self.set_backoff(self.backoff_samples.saturating_mul(4).max(1));
        std::mem::take(&mut self.sample).train(context, current_dictionary)
    }
}

impl TrainingSample {
    /// The size of the training set, without the inputs that are kept for validation.
    pub(crate) fn bytes(&self) -> usize {
        self.training_set.bytes.len()
    }

    pub(crate) fn add(&mut self, input: &[u8]) {
        let input_count = self.training_set.lengths.len() + self.validation_set.lengths.len();
        let is_for_validation = input_count.is_multiple_of(VALIDATION_INTERVAL);
        let inputs = if is_for_validation {
            &mut self.validation_set
        } else {
            &mut self.training_set
        };

        let input = &input[..input.len().min(SAMPLED_PREFIX_BYTES)];
        inputs.bytes.extend_from_slice(input);
        inputs.lengths.push(input.len());
    }

    /// Trains a dictionary. Returns it only if the validation set becomes a tenth smaller than with
    /// `current_dictionary`, or than without a dictionary if that is `None`.
    pub(super) fn train(
        &self,
        context: &mut CCtx<'_>,
        current_dictionary: Option<&CDict<'_>>,
    ) -> Option<Bytes> {
        let TrainingSample {
            training_set,
            validation_set,
        } = self;

        // This test is much cheaper than training: if compressing the inputs together saves less
        // than a quarter over compressing them separately, they share too little for a dictionary
        // to help. The test is valid only if the baseline was compressed without a dictionary.
        let baseline_bytes = validation_set.total_compressed_bytes(context, current_dictionary);
        let no_dictionary = None;
        let concatenated_bytes = compressed_bytes(context, &validation_set.bytes, no_dictionary);
        if current_dictionary.is_none() && concatenated_bytes > baseline_bytes - baseline_bytes / 4
        {
            return None;
        }

        let mut dictionary =
            Vec::with_capacity(DICTIONARY_BYTES_MAX.min(self.bytes() / SAMPLE_TO_DICTIONARY_RATIO));
        train_from_buffer(&mut dictionary, &training_set.bytes, &training_set.lengths).ok()?;
        set_dictionary_id(&mut dictionary);

        let prepared = CDict::try_create(&dictionary, ZSTD_LEVEL)?;
        if validation_set.total_compressed_bytes(context, Some(&prepared))
            >= baseline_bytes - baseline_bytes / 10
        {
            return None;
        }
        Some(dictionary.into())
    }
}

/// Replaces the ID in a dictionary's header with a checksum of the whole dictionary.
///
/// The store reuses the numbers of dictionaries, and relies on zstd to reject the wrong one by its
/// ID. zstd's own ID does not cover the entropy tables, so similar samples can yield different
/// dictionaries with the same ID.
fn set_dictionary_id(dictionary: &mut [u8]) {
    // zstd reserves the IDs below 2¹⁵ and from 2³¹, so map the checksum into 2³⁰..2³¹.
    let id = (crc32c::crc32c(dictionary) >> 2) | (1 << 30);
    // The ID follows the four bytes of zstd's magic number.
    dictionary[4..8].copy_from_slice(&id.to_le_bytes());
}

impl InputSet {
    /// The total size in bytes if each input is compressed separately.
    fn total_compressed_bytes(
        &self,
        context: &mut CCtx<'_>,
        dictionary: Option<&CDict<'_>>,
    ) -> usize {
        let mut rest = &self.bytes[..];
        let inputs = self
            .lengths
            .iter()
            .filter_map(|&length| rest.split_off(..length));
        inputs
            .map(|input| compressed_bytes(context, input, dictionary))
            .sum()
    }
}

fn compressed_bytes(context: &mut CCtx<'_>, input: &[u8], dictionary: Option<&CDict<'_>>) -> usize {
    let mut output = Vec::with_capacity(compress_bound(input.len()));
    let length = match dictionary {
        Some(dictionary) => context.compress_using_cdict(&mut output, input, dictionary),
        None => context.compress(&mut output, input, ZSTD_LEVEL),
    };
    // An input that does not shrink is stored as it is.
    length.unwrap_or(usize::MAX).min(input.len())
}
