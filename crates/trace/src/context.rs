//! W3C Trace Context (<https://www.w3.org/TR/trace-context/>).

use http::{HeaderMap, HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
pub(crate) const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
/// The flag of traces that are recorded.
const SAMPLED_FLAG: u8 = 1;
/// The flag of traces with a random ID, on which samplers of other programs rely.
const RANDOM_ID_FLAG: u8 = 2;
/// Length of a `traceparent` of version 0.
const HEADER_BYTES: usize = 55;

/// The position of a request in its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    pub(crate) trace_id: u128,
    pub(crate) span_id: u64,
    /// The known trace flags. Unknown ones must not be propagated.
    pub(crate) flags: u8,
}

tokio::task_local! {
    static CURRENT: Context;
}

/// The context of the request that this task is working on.
pub fn current() -> Option<Context> {
    CURRENT.try_with(|context| *context).ok()
}

/// Runs `work` with `context` as the [`current`] context. Requests that it sends with Quorate's
/// client belong to the same trace.
pub async fn within<F: Future>(context: Context, work: F) -> F::Output {
    CURRENT.scope(context, work).await
}

impl Context {
    /// A new trace.
    #[must_use]
    pub fn new() -> Context {
        Context {
            // Zero is not a valid ID.
            trace_id: rand::random::<u128>().max(1),
            span_id: rand::random::<u64>().max(1),
            flags: SAMPLED_FLAG,
        }
    }

    /// Reads the context from a request's headers, if they have exactly one valid `traceparent`.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Option<Context> {
        let mut values = headers.get_all(TRACEPARENT).iter();
        let value = values.next()?.to_str().ok()?;
        let context = parse_traceparent(value)?;
        if values.next().is_some() {
            return None;
        }
        Some(context)
    }

    /// Writes the context into a request's headers, as `traceparent`.
    pub fn write(&self, headers: &mut HeaderMap) {
        if headers.contains_key(TRACESTATE)
            && Context::of(headers).is_none_or(|existing| existing.trace_id != self.trace_id)
        {
            // The `tracestate` header belongs to another trace.
            headers.remove(TRACESTATE);
        }

        if let Ok(value) = HeaderValue::try_from(self.header()) {
            headers.insert(TRACEPARENT, value);
        }
    }

    /// The value of the header `traceparent`.
    #[must_use]
    pub fn header(&self) -> String {
        let mut header = String::with_capacity(HEADER_BYTES);
        let version = "00";
        header.push_str(version);
        for field in [
            &self.trace_id.to_be_bytes()[..],
            &self.span_id.to_be_bytes(),
            &[self.flags],
        ] {
            header.push('-');
            push_hex(&mut header, field);
        }
        header
    }

    /// The ID of the trace, 32 hexadecimal digits.
    #[must_use]
    pub fn trace_id(&self) -> String {
        let mut id = String::with_capacity(32);
        push_hex(&mut id, &self.trace_id.to_be_bytes());
        id
    }
}

/// Appends bytes as hexadecimal digits. This is faster than `format!`, which pads each digit
/// through a virtual call, and the balancer needs it for every request.
fn push_hex(text: &mut String, bytes: &[u8]) {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    text.extend(digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])));
}

impl Default for Context {
    fn default() -> Context {
        Context::new()
    }
}

/// Parses a `traceparent`. Later versions can append fields.
fn parse_traceparent(value: &str) -> Option<Context> {
    let mut fields = value.split('-');
    let mut next_hex_field = |length: usize| {
        let field = fields.next()?;
        let is_hex = field
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        (field.len() == length && is_hex).then_some(field)
    };
    let version = next_hex_field(2)?;
    let trace_id = next_hex_field(32)?;
    let span_id = next_hex_field(16)?;
    let flags = next_hex_field(2)?;

    let has_valid_field_count = version != "00" || fields.next().is_none();
    let context = Context {
        trace_id: u128::from_str_radix(trace_id, 16).ok()?,
        span_id: u64::from_str_radix(span_id, 16).ok()?,
        flags: u8::from_str_radix(flags, 16).ok()? & (SAMPLED_FLAG | RANDOM_ID_FLAG),
    };
    // The specification forbids version `ff` and IDs of zero.
    (version != "ff" && context.trace_id != 0 && context.span_id != 0 && has_valid_field_count)
        .then_some(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    #[test]
    fn only_known_flags_are_propagated_as_version_0() {
        for (flags, expected) in [("00", "00"), ("02", "02"), ("ff", "03")] {
            let context =
                parse_traceparent(&format!("cc-{TRACE_ID}-00f067aa0ba902b7-{flags}-more")).unwrap();
            assert_eq!(
                context.header(),
                format!("00-{TRACE_ID}-00f067aa0ba902b7-{expected}")
            );
        }
    }

    #[test]
    fn only_valid_contexts_are_propagated() {
        for (value, is_valid) in [
            (format!("00-{TRACE_ID}-00f067aa0ba902b7-01"), true),
            (format!("cc-{TRACE_ID}-00f067aa0ba902b7-01-more"), true),
            (format!("00-{TRACE_ID}-00f067aa0ba902b7-01-more"), false),
            (format!("ff-{TRACE_ID}-00f067aa0ba902b7-01"), false),
            (
                format!("00-{}-00f067aa0ba902b7-01", TRACE_ID.to_uppercase()),
                false,
            ),
            (format!("00-{TRACE_ID}-0000000000000000-01"), false),
            (format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32)), false),
            (format!("00-{TRACE_ID}"), false),
            (String::new(), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(TRACEPARENT, value.parse().unwrap());
            headers.insert(TRACESTATE, "vendor=1".parse().unwrap());

            let context = Context::of(&headers);
            assert_eq!(
                context.map(|context| context.trace_id()).as_deref() == Some(TRACE_ID),
                is_valid,
                "{value}"
            );

            context.unwrap_or_default().write(&mut headers);
            assert_eq!(headers.contains_key(TRACESTATE), is_valid, "{value}");
            assert!(Context::of(&headers).is_some(), "{value}");
        }
    }
}
