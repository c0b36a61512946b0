//! Makes random numbers from the operating system deterministic, such as those for tokio's
//! `select!`, hash maps and election timeouts.
//!
//! All of this randomness comes from the C library's `getrandom`. This program defines that symbol
//! itself, with numbers derived from the simulation's seed. std and the crate `getrandom` then use
//! this function.

use std::{
    ffi::{c_uint, c_void},
    sync::atomic::{AtomicU64, Ordering},
};

use crate::random::Random;

/// The seed of the next call.
static NEXT_SEED: AtomicU64 = AtomicU64::new(0);

/// Sets the seed on which all random numbers of this process depend. Must be called once, before
/// any random number is used.
pub(crate) fn set_seed(seed: u64) {
    NEXT_SEED.store(seed, Ordering::Relaxed);
}

/// Replaces getrandom(2): fills a buffer.
///
/// # Safety
/// As with the system call, `buffer` must be valid for `length` bytes.
#[allow(
    unsafe_code,
    reason = "a function of the C library cannot be replaced without it"
)]
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn getrandom(
    buffer: *mut c_void,
    length: usize,
    _flags: c_uint,
) -> isize {
    let mut random = Random::new(NEXT_SEED.fetch_add(1, Ordering::Relaxed));
    for offset in 0..length {
        // SAFETY: guaranteed by the caller.
        unsafe { buffer.cast::<u8>().add(offset).write(random.next() as u8) };
    }
    length.cast_signed()
}
