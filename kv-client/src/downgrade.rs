//! The downgrade state in the status of etcd 3.6 and later. The released `StatusResponse` cannot
//! gain a field for it.

use kv_proto::etcdserverpb::{StatusRequest, StatusResponse};
use prost::Message;

use crate::{Client, Error, call::EncodedRequest, client::invalid_response_error};

/// etcd's `DowngradeInfo`.
#[derive(Clone, PartialEq, Message)]
pub struct Downgrade {
    /// Whether a downgrade is in progress.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// The version after the downgrade.
    #[prost(string, tag = "2")]
    pub target_version: String,
}

/// The fields of a status response that `StatusResponse` lacks.
#[derive(Message)]
struct ExtraStatusFields {
    #[prost(message, optional, tag = "13")]
    downgrade: Option<Downgrade>,
}

/// Returns the status of one endpoint with its downgrade state.
///
/// # Errors
/// As [`Client::status`].
pub async fn status_with_downgrade(
    client: &Client,
    endpoint: &str,
) -> Result<(StatusResponse, Downgrade), Error> {
    let needs_leader = false;
    let response = client
        .call_single_endpoint_encoded(
            endpoint,
            EncodedRequest::new(&StatusRequest {}, needs_leader),
        )
        .await?;
    decode_status_and_downgrade(&response).map_err(invalid_response_error)
}

fn decode_status_and_downgrade(
    response: &[u8],
) -> Result<(StatusResponse, Downgrade), prost::DecodeError> {
    let downgrade = ExtraStatusFields::decode(response)?
        .downgrade
        .unwrap_or_default();
    Ok((StatusResponse::decode(response)?, downgrade))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_decoded_with_its_downgrade_state() {
        // Field 2 (0x12) is the version, and field 13 (0x6a) the downgrade state.
        let (status, downgrade) =
            decode_status_and_downgrade(b"\x12\x053.6.0\x6a\x09\x08\x01\x12\x053.5.0").unwrap();
        assert_eq!(status.version, "3.6.0");
        assert!(downgrade.enabled);
        assert_eq!(downgrade.target_version, "3.5.0");

        let version_only = b"\x12\x053.5.0";
        let (_, downgrade) = decode_status_and_downgrade(version_only).unwrap();
        assert_eq!(downgrade, Downgrade::default());
    }
}
