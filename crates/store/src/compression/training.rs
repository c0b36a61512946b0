//! When to learn a dictionary, from what, and whether it is an improvement.
//!
//! Everything is measured in bytes written, not in time, so a quiet store does nothing. Failed
//! attempts become rare. So do successful ones, because a dictionary stays until it is retired:
//! with n of them in use, n² times the size of a sample has to be written, which allows about 150
//! dictionaries for a terabyte.

use bytes::Bytes;
use zstd::zstd_safe::{CCtx, CDict, compress_bound, train_from_buffer};

use super::LEVEL;

/// A dictionary has this part of the size of its sample …
const DICTIONARY_PART: usize = 16;
/// … and at most this size. For the pods of Kubernetes, larger ones compress no better.
pub(super) const DICTIONARY_BYTES_MAX: usize = 32 << 10;
/// Only the beginning of a larger input is sampled. Later parts find their matches in earlier ones.
const INPUT_BYTES_MAX: usize = 16 << 10;
/// One in so many inputs is kept from the training, to judge its result.
const TRIAL_ONE_IN: usize = 8;
/// The longest wait after attempts without success, in samples.
const BACKOFF_MAX: u64 = 256;

pub(super) struct Training {
    sample_bytes: usize,
    /// How many are in use.
    dictionaries: u32,
    /// Bytes to let pass before the next sample is taken.
    wait_bytes: u64,
    /// The wait after the last attempt, in samples.
    backoff: u64,
    sample: Sample,
}

/// What a dictionary is learned from.
#[derive(Default)]
pub(crate) struct Sample {
    lessons: Inputs,
    trials: Inputs,
}

#[derive(Default)]
struct Inputs {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
}

impl Training {
    /// For a store that has this many dictionaries.
    pub(super) fn new(sample_bytes: usize, dictionaries: u32) -> Training {
        let mut training = Training {
            sample_bytes,
            dictionaries,
            wait_bytes: 0,
            backoff: 0,
            sample: Sample::default(),
        };
        training.wait(0);
        training
    }

    fn wait(&mut self, backoff: u64) {
        self.backoff = backoff
            .min(BACKOFF_MAX)
            .max(u64::from(self.dictionaries).pow(2));
        self.wait_bytes = self.backoff.saturating_mul(self.sample_bytes as u64);
    }

    /// Drops the sample, and forgets the failed attempts.
    pub(super) fn start_over(&mut self, dictionaries: u32) {
        *self = Training::new(self.sample_bytes, dictionaries);
    }

    fn is_ready(&self) -> bool {
        self.sample.bytes() >= self.sample_bytes
    }

    /// Notes an input, and adds it to the sample if one is being taken.
    pub(super) fn note(&mut self, input: &[u8]) {
        if self.wait_bytes > 0 || self.is_ready() {
            self.wait_bytes = self.wait_bytes.saturating_sub(input.len() as u64);
            return;
        }
        self.sample.add(input);
    }

    /// [`Sample::train`], if a sample is complete.
    pub(super) fn train(
        &mut self,
        context: &mut CCtx<'_>,
        newest: Option<&CDict<'_>>,
    ) -> Option<Bytes> {
        if !self.is_ready() {
            return None;
        }
        self.wait(self.backoff.saturating_mul(4).max(1));
        std::mem::take(&mut self.sample).train(context, newest)
    }
}

impl Sample {
    pub(crate) fn bytes(&self) -> usize {
        self.lessons.bytes.len()
    }

    pub(crate) fn add(&mut self, input: &[u8]) {
        let is_trial =
            (self.lessons.lengths.len() + self.trials.lengths.len()).is_multiple_of(TRIAL_ONE_IN);
        let inputs = if is_trial {
            &mut self.trials
        } else {
            &mut self.lessons
        };
        let input = &input[..input.len().min(INPUT_BYTES_MAX)];
        inputs.bytes.extend_from_slice(input);
        inputs.lengths.push(input.len());
    }

    /// A dictionary that saves at least a tenth more than the `newest`, if the sample yields one.
    pub(super) fn train(
        &self,
        context: &mut CCtx<'_>,
        newest: Option<&CDict<'_>>,
    ) -> Option<Bytes> {
        let Sample { lessons, trials } = self;
        // Much cheaper than training: if the inputs share little even when compressed together, no
        // dictionary can help.
        let before = trials.compressed_bytes(context, newest);
        let together = compressed_bytes(context, &trials.bytes, None);
        if newest.is_none() && together > before - before / 4 {
            return None;
        }
        let mut dictionary =
            Vec::with_capacity(DICTIONARY_BYTES_MAX.min(self.bytes() / DICTIONARY_PART));
        train_from_buffer(&mut dictionary, &lessons.bytes, &lessons.lengths).ok()?;
        set_id(&mut dictionary);
        let prepared = CDict::try_create(&dictionary, LEVEL)?;
        if trials.compressed_bytes(context, Some(&prepared)) >= before - before / 10 {
            return None;
        }
        Some(dictionary.into())
    }
}

/// A frame names the ID of its dictionary, which tells apart those that have had the same number.
/// The ID that zstd chooses does not depend on the entropy tables, and similar samples can yield
/// dictionaries that differ in nothing else.
fn set_id(dictionary: &mut [u8]) {
    // The format reserves the IDs below 2¹⁵ and from 2³¹.
    let id = crc32c::crc32c(dictionary) >> 2 | 1 << 30;
    dictionary[4..8].copy_from_slice(&id.to_le_bytes());
}

impl Inputs {
    /// The total size in bytes if each input is compressed separately.
    fn compressed_bytes(&self, context: &mut CCtx<'_>, dictionary: Option<&CDict<'_>>) -> usize {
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
        None => context.compress(&mut output, input, LEVEL),
    };
    length.unwrap_or(usize::MAX).min(input.len())
}
