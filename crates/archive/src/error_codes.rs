//! Recognizes transient errors that S3 and its token service send with the status 400.
//!
//! `object_store` decides by the status alone whether it retries, so these responses get the status
//! that their code means.

use http::StatusCode;
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};

use crate::error::xml_element;

/// An HTTP client that replaces the status 400 if the error code in the body is a transient one.
#[derive(Debug)]
pub(crate) struct StatusCorrectingClient(pub(crate) HttpClient);

#[async_trait::async_trait]
impl HttpService for StatusCorrectingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        if response.status() != StatusCode::BAD_REQUEST {
            return Ok(response);
        }

        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;
        if let Some(status) =
            xml_element(&String::from_utf8_lossy(&body), "Code").and_then(transient_status)
        {
            head.status = status;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

fn transient_status(code: &str) -> Option<StatusCode> {
    match code {
        "RequestTimeout" | "RequestTimeoutException" => Some(StatusCode::REQUEST_TIMEOUT),
        "PriorRequestNotComplete" | "IDPCommunicationError" => {
            Some(StatusCode::SERVICE_UNAVAILABLE)
        }
        "SlowDown"
        | "Throttling"
        | "ThrottlingException"
        | "KMS.ThrottlingException"
        | "RequestThrottled"
        | "RequestLimitExceeded"
        | "BandwidthLimitExceeded" => Some(StatusCode::TOO_MANY_REQUESTS),
        _ => None,
    }
}
