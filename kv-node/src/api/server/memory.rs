//! How much memory incomplete requests and unread responses may use, and memory that is reserved
//! for a response.

use std::{env, sync::Arc};

use http::Extensions;
use kv_serve::{Place, ends_with};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::runtime::resources::memory_limit_bytes;

/// Clients may use a quarter of the available memory.
const PART: u64 = 4;
/// Clients may always use at least this much.
const BYTES_MIN: u64 = 256 << 20;
/// Sets the result of [`for_reads`].
const READS_VARIABLE: &str = "QUORATE_READ_MEMORY_BYTES";

/// The limit for messages of all clients together, in bytes, except for responses with a
/// [`Reservation`].
pub(super) fn for_messages() -> usize {
    let available = memory_limit_bytes().unwrap_or(0);
    usize::try_from((available / PART).max(BYTES_MIN)).unwrap_or(usize::MAX)
}

/// The limit for all [`Reservation`]s together, in bytes. It is apart from the one for messages, so
/// that lists, which can wait, leave memory for writes and watches, which cannot.
pub(crate) fn for_reads() -> usize {
    let Some(given) = env::var_os(READS_VARIABLE) else {
        return for_messages();
    };
    let bytes = given.to_str().and_then(|text| text.parse().ok());
    bytes.filter(|bytes| *bytes > 0).unwrap_or_else(|| {
        tracing::warn!(
            ?given,
            "{READS_VARIABLE} is ignored, because it is not a positive number"
        );
        for_messages()
    })
}

/// Memory for a response, from before its keys are read until its client has received them.
///
/// The server finds the reservation in the response's extensions, in an `Arc`. Such a response is
/// never refused for lack of memory.
pub(crate) struct Reservation {
    place: Place,
    /// Keeps others waiting until the response is built.
    exclusive: Option<OwnedSemaphorePermit>,
    /// Dropped after the place.
    freed: Freed,
}

/// Wakes whoever waits for memory when it is dropped.
struct Freed(Arc<Notify>);

impl Drop for Freed {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Reservation {
    /// Whether a response of this size counts towards a limit.
    pub(crate) fn is_needed(bytes: usize) -> bool {
        bytes > super::SMALL_BYTES
    }

    /// Keeps a place for a response that is yet to be built. `freed` is notified whenever the place
    /// may have become smaller.
    pub(crate) fn new(
        place: Place,
        exclusive: Option<OwnedSemaphorePermit>,
        freed: Arc<Notify>,
    ) -> Reservation {
        place.moves();
        Reservation {
            place,
            exclusive,
            freed: Freed(freed),
        }
    }

    /// Corrects the estimate.
    pub(crate) fn resize(&self, bytes: usize) {
        self.place.resize(bytes);
        self.freed.0.notify_one();
    }

    /// Takes the reservation of a response that this task is about to send. From now on, the
    /// response is aborted if its client stalls while others wait. That includes a client that
    /// accepts not even the first byte.
    pub(super) fn take_over(extensions: &mut Extensions) -> Option<Reservation> {
        let mut reservation = Arc::into_inner(extensions.remove::<Arc<Reservation>>()?)?;
        reservation.exclusive = None;
        reservation.place.moved();
        ends_with(&reservation.place);
        Some(reservation)
    }

    pub(super) fn place(&self) -> &Place {
        &self.place
    }
}
