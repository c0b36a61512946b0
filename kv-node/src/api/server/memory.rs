//! How much memory incomplete requests and unread responses may use, and memory that is reserved
//! for a response.

use std::{env, sync::Arc};

use http::Extensions;
use kv_serve::{Allocation, abort_response_on_eviction};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::runtime::resources::memory_limit_bytes;

/// Clients may use a quarter of the available memory.
const MEMORY_DIVISOR: u64 = 4;
/// Clients may always use at least this much.
const BYTES_MIN: u64 = 256 << 20;
/// The environment variable that overrides [`read_limit_bytes`].
const READ_LIMIT_VARIABLE: &str = "QUORATE_READ_MEMORY_BYTES";

/// The limit for messages of all clients together, in bytes, except for responses with a
/// [`Reservation`].
pub(super) fn message_limit_bytes() -> usize {
    let available = memory_limit_bytes().unwrap_or(0);
    usize::try_from((available / MEMORY_DIVISOR).max(BYTES_MIN)).unwrap_or(usize::MAX)
}

/// The limit for all [`Reservation`]s together, in bytes. It is separate from the one for messages,
/// so that large reads, which can wait, leave memory for writes and watches, which cannot.
pub(crate) fn read_limit_bytes() -> usize {
    let Some(given) = env::var_os(READ_LIMIT_VARIABLE) else {
        return message_limit_bytes();
    };

    let bytes = given.to_str().and_then(|text| text.parse().ok());
    bytes.filter(|bytes| *bytes > 0).unwrap_or_else(|| {
        tracing::warn!(
            ?given,
            "{READ_LIMIT_VARIABLE} is ignored, because it is not a positive number"
        );
        message_limit_bytes()
    })
}

/// Memory for a response, from before its keys are read until its client has received them.
///
/// The server finds the reservation in the response's extensions, in an `Arc`. Such a response is
/// never refused for lack of memory.
pub(crate) struct Reservation {
    /// A share of the memory pool. If the pool is full, shares that make no progress are evicted.
    allocation: Allocation,
    /// Held by a very large response until it is built, so that only one is built at a time.
    exclusive_permit: Option<OwnedSemaphorePermit>,
    /// Must be declared after `allocation`, so that the memory is free when a waiter wakes up.
    on_free: NotifyOnDrop,
}

/// When dropped, wakes a request that waits for memory.
struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Reservation {
    /// Whether a response of this size needs a reservation. Small ones are not counted.
    pub(crate) fn is_needed(bytes: usize) -> bool {
        bytes > super::SMALL_MESSAGE_BYTES
    }

    /// Keeps memory for a response that is yet to be built. `on_free` is notified whenever the
    /// allocation may have become smaller.
    pub(crate) fn new(
        allocation: Allocation,
        exclusive_permit: Option<OwnedSemaphorePermit>,
        on_free: Arc<Notify>,
    ) -> Reservation {
        // The allocation must not count as stalled while the response is built.
        allocation.mark_always_active();
        Reservation {
            allocation,
            exclusive_permit,
            on_free: NotifyOnDrop(on_free),
        }
    }

    /// Replaces the estimated size of the response with a more accurate one.
    pub(crate) fn resize(&self, bytes: usize) {
        self.allocation.resize(bytes);
        self.on_free.0.notify_one();
    }

    /// Takes the reservation of a response that this task is about to send. From now on, the
    /// response is aborted if its client stalls while others wait. That includes a client that
    /// has not read a single byte.
    pub(super) fn take_from_extensions(extensions: &mut Extensions) -> Option<Reservation> {
        let mut reservation = Arc::into_inner(extensions.remove::<Arc<Reservation>>()?)?;
        reservation.exclusive_permit = None;
        // The stall timeout starts now.
        reservation.allocation.record_progress();
        abort_response_on_eviction(&reservation.allocation);
        Some(reservation)
    }

    pub(super) fn allocation(&self) -> &Allocation {
        &self.allocation
    }
}
