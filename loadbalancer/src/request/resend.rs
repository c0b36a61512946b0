//! Writes that their service has declared safe to send twice, such as a form with an idempotency
//! key.
//!
//! The declaration is the query parameter `quorate-resend=NAME`, because a form cannot set headers.
//! If an earlier attempt may have been executed, the balancer adds the marker `NAME=1` to the
//! query. The service then knows that the write may be a repetition, and does not report that
//! nothing has changed.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::uri::{PathAndQuery, Uri};
use http_body_util::{BodyExt, Limited};
use percent_encoding::percent_decode_str;

use crate::request::replay::ReplayBuffer;

/// The largest body that the balancer reads itself, such as a form for an error page.
const FORM_BYTES_MAX: usize = 16 << 10;
/// How long the balancer waits for the rest of such a body.
const FORM_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the request is declared safe to send twice.
pub(crate) fn is_declared_safe(uri: &Uri) -> bool {
    marker_name(uri).is_some()
}

/// The `NAME` in `quorate-resend=NAME`.
fn marker_name(uri: &Uri) -> Option<&str> {
    let mut parameters = uri.query()?.split('&');
    let name = parameters.find_map(|parameter| parameter.strip_prefix("quorate-resend="))?;
    (!name.is_empty()).then_some(name)
}

/// The URI with the marker, for an attempt after one with an unknown outcome. `None` if the request
/// is not declared safe to send twice, or already has the marker.
pub(crate) fn add_marker(uri: &Uri) -> Option<Uri> {
    let marker = format!("{}=1", marker_name(uri)?);
    let query = uri.query()?;
    if query.split('&').any(|parameter| parameter == marker) {
        return None;
    }

    let mut parts = uri.clone().into_parts();
    parts.path_and_query =
        Some(PathAndQuery::try_from(format!("{}?{query}&{marker}", uri.path())).ok()?);
    Uri::from_parts(parts).ok()
}

/// The parameters of the query that stay the same in all attempts. `None` if the request is not
/// declared safe to send twice.
pub(crate) fn parameters_without_marker(uri: &Uri) -> Option<impl Iterator<Item = &str>> {
    let name = marker_name(uri)?;
    let parameters = uri.query()?.split('&');
    Some(parameters.filter(move |parameter| parameter.strip_suffix("=1") != Some(name)))
}

/// Reads a whole body, which can still be forwarded afterwards. `None` if it is too large or too
/// slow.
pub(crate) async fn read_small_body(body: &ReplayBuffer) -> Option<Bytes> {
    let reading = Limited::new(body.next_attempt()?, FORM_BYTES_MAX).collect();
    let collected = tokio::time::timeout(FORM_TIMEOUT, reading).await.ok()?;
    Some(collected.ok()?.to_bytes())
}

/// A form that no backend has answered, and that the user can send again from the error page.
#[derive(Debug)]
pub(crate) struct SavedForm {
    pub query: String,
    pub fields: Vec<(String, String)>,
}

impl SavedForm {
    /// Reads the form of a request, if it is safe to send again. If the request `may_be_executed`
    /// already, the saved query gets the marker.
    pub(crate) async fn read(
        request: &Parts,
        body: &ReplayBuffer,
        may_be_executed: bool,
    ) -> Option<SavedForm> {
        if !is_declared_safe(&request.uri) {
            return None;
        }

        let mut form = SavedForm::read_unsent(request, body).await?;
        if let Some(marked) = add_marker(&request.uri).filter(|_| may_be_executed) {
            marked.query()?.clone_into(&mut form.query);
        }
        Some(form)
    }

    /// Reads the form of a request that no backend has received, which is always safe to send
    /// again.
    pub(crate) async fn read_unsent(request: &Parts, body: &ReplayBuffer) -> Option<SavedForm> {
        let content_type = request.headers.get(CONTENT_TYPE)?.as_bytes();
        let is_form = request.method == Method::POST
            && content_type.starts_with(b"application/x-www-form-urlencoded");
        // A form from another site is not saved: if the error page sent it again, it would appear
        // to come from this site.
        let is_cross_site = kv_proto::origin::is_another(&request.uri, &request.headers);
        if !is_form || is_cross_site {
            return None;
        }

        let bytes = read_small_body(body).await?;
        Some(SavedForm {
            query: request.uri.query().unwrap_or_default().to_owned(),
            fields: parse_fields(str::from_utf8(&bytes).ok()?)?,
        })
    }
}

/// The names and values in a form's body. `None` if a field has no `=` or is not UTF-8, because
/// the error page would then send different bytes.
pub(super) fn parse_fields(body: &str) -> Option<Vec<(String, String)>> {
    let mut fields = Vec::new();
    for field in body.split_terminator('&') {
        let (name, value) = field.split_once('=')?;
        fields.push((decode_form_component(name)?, decode_form_component(value)?));
    }
    Some(fields)
}

fn decode_form_component(text: &str) -> Option<String> {
    let text = text.replace('+', " ");
    Some(percent_decode_str(&text).decode_utf8().ok()?.into_owned())
}
