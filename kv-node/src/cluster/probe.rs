//! The probe with which leader transfer and the diagnosis test a link: a request of a given size,
//! which the other member sends back.
//!
//! The diagnosis is the search for problems that `quorate status` reports.

use std::time::Duration;

use kv_proto::peer::{ControlRequest, control_client::ControlClient};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::control::CallRegistry;
use crate::consensus::peer::network::Transport;

const CALL_NAME: &str = "probe";

/// More than a jumbo frame, so that the probe fails if a link drops large packets. Less than what
/// TCP sends in its first round trip, so that its size adds no round trip.
pub(crate) const SMALL_PROBE_BYTES: usize = 10 << 10;
/// A link that carries a probe of this size in time is fast enough for values of 1 MB.
pub(crate) const LARGE_PROBE_BYTES: usize = 512 << 10;

/// A member as the receiver of probes. Any other node at its address rejects them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProbeTarget {
    pub cluster_id: u64,
    pub member_id: u64,
}

impl ProbeTarget {
    /// Answers the probes for this member.
    pub(crate) fn register_calls(self, calls: CallRegistry) -> CallRegistry {
        calls.with_echo_handler(CALL_NAME, self.header())
    }

    /// Sends this many bytes to the member, and returns the time until they are back.
    ///
    /// # Errors
    /// If the connection fails, or another node answers.
    pub(crate) async fn probe(
        self,
        transport: Transport,
        bytes: usize,
    ) -> Result<Duration, Status> {
        let padding = vec![0; bytes];
        let request = ControlRequest {
            name: CALL_NAME.to_owned(),
            // Other calls put JSON in this field, but the body of a probe is never parsed as such.
            json: [self.header(), padding].concat().into(),
        };

        let started_at = Instant::now();
        // Boxed, because it is large and becomes part of the futures of all callers.
        match Box::pin(ControlClient::new(transport).call(request)).await {
            // `Unimplemented` counts as success: a release without probes has read the request
            // before it rejects it, so the link works.
            Err(status) if status.code() != Code::Unimplemented => Err(status),
            _ => Ok(started_at.elapsed()),
        }
    }

    /// The first bytes of a probe, by which the receiver checks that it is the intended target.
    fn header(self) -> Vec<u8> {
        [self.cluster_id, self.member_id]
            .map(u64::to_le_bytes)
            .concat()
    }
}
