//! Converts between JSON and protobuf messages.
//!
//! prost-reflect follows protobuf's JSON rules. Where etcd's gateway differs in a way that clients
//! notice, this module adapts them: unknown fields are ignored but unknown enum names are rejected,
//! the last of two fields with the same name wins, and `null` or an empty body is an empty message.

use prost::Message;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, SerializeOptions,
};
use serde::Deserialize;
use serde_json::Value;
use tonic::Status;

use crate::{api::web::write_guard, runtime::blocking::block_in_place};

/// Larger messages are converted on a thread that serves no other request.
const LARGE_MESSAGE_BYTES: usize = 256 << 10;
/// The fields of requests that contain the ID of a lease or a member.
const ID_FIELDS: [&str; 4] = ["ID", "lease", "memberID", "targetID"];

/// Runs a conversion of this many bytes; if there are many, on a thread that serves no other
/// request.
pub(super) fn run_conversion<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes > LARGE_MESSAGE_BYTES {
        block_in_place(work)
    } else {
        work()
    }
}

/// Parses the message at the beginning of `text`. As in etcd, anything after it is ignored.
///
/// # Errors
/// INVALID_ARGUMENT if it is not a valid message.
pub(super) fn read(descriptor: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    run_conversion(text.len(), || parse(descriptor, text))
}

fn parse(descriptor: MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    if text.trim_ascii().is_empty() {
        return Ok(DynamicMessage::new(descriptor));
    }

    let invalid =
        |error: serde_json::Error| Status::invalid_argument(format!("invalid JSON: {error}"));
    let mut json = serde_json::Deserializer::from_slice(text);
    let mut value = Value::deserialize(&mut json).map_err(invalid)?;
    if value.is_null() {
        return Ok(DynamicMessage::new(descriptor));
    }

    // Ignoring a dry run like other unknown fields would execute a write that the client only
    // wants to preview.
    let requests_dry_run = value.as_object().is_some_and(|fields| {
        fields
            .iter()
            .any(|(name, value)| write_guard::is_dry_run(name) && *value != false)
    });
    if requests_dry_run {
        return Err(Status::invalid_argument(write_guard::unsupported_message(
            "a dry run",
        )));
    }

    normalize_fields(&descriptor, &mut value);
    // Unknown fields have just been removed, so this option only rejects unknown enum names.
    let options = DeserializeOptions::new().deny_unknown_fields(true);
    DynamicMessage::deserialize_with_options(descriptor, value, &options).map_err(invalid)
}

/// Removes unknown fields, and converts hexadecimal IDs. serde_json has already limited the depth.
fn normalize_fields(descriptor: &MessageDescriptor, value: &mut Value) {
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| normalize_fields(descriptor, item)),
        Value::Object(fields) => fields.retain(|name, value| {
            let field = descriptor
                .get_field_by_json_name(name)
                .or_else(|| descriptor.get_field_by_name(name));
            match field.as_ref().map(|field| field.kind()) {
                Some(Kind::Message(descriptor)) => normalize_fields(&descriptor, value),
                Some(kind) if ID_FIELDS.contains(&name.as_str()) => convert_hex_id(&kind, value),
                _ => {}
            }
            field.is_some()
        }),
        _ => {}
    }
}

/// Converts a hexadecimal ID, as the CLI prints it, to decimal. An ID with only digits is taken as
/// decimal.
fn convert_hex_id(kind: &Kind, value: &mut Value) {
    let hexadecimal = value
        .as_str()
        .filter(|text| text.contains(char::is_alphabetic));
    match (hexadecimal.and_then(kv_process::numbers::parse_id), kind) {
        (Some(id), Kind::Int64) => *value = id.cast_signed().into(),
        (Some(id), Kind::Uint64) => *value = id.into(),
        _ => {}
    }
}

/// Appends the message's JSON to `text`.
///
/// # Errors
/// INTERNAL if the message cannot be represented in JSON, which does not happen with messages of
/// these services.
pub(super) fn write(message: &DynamicMessage, text: &mut Vec<u8>) -> Result<(), Status> {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut json = serde_json::Serializer::new(text);
    run_conversion(message.encoded_len(), || {
        message.serialize_with_options(&mut json, &options)
    })
    .map_err(|error| Status::internal(format!("cannot convert the response to JSON: {error}")))
}

/// Splits a stream into JSON objects. Looks at each byte only once.
#[derive(Default)]
pub(super) struct ObjectSplitter {
    pending: Vec<u8>,
    /// Number of bytes of `pending` that have been returned. Removing each object at once would
    /// take quadratic time if many objects are pushed together.
    returned_bytes: usize,
    scanned_bytes: usize,
    /// Number of braces that are open.
    depth: usize,
    in_string: bool,
    /// Whether the previous byte was a backslash that escapes the next one.
    escaped: bool,
}

impl ObjectSplitter {
    /// Adds the next part of the stream.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
    }

    /// Number of bytes that have not been returned yet.
    pub(super) fn pending_bytes(&self) -> usize {
        self.pending.len() - self.returned_bytes
    }

    /// The next object, or text that cannot be the beginning of one, for which [`read`] returns an
    /// error. `None` if more of the stream is needed.
    pub(super) fn next(&mut self) -> Option<Vec<u8>> {
        while let Some(&byte) = self.pending.get(self.scanned_bytes) {
            self.scanned_bytes += 1;
            if self.scan_byte(byte) {
                let start = std::mem::replace(&mut self.returned_bytes, self.scanned_bytes);
                return Some(self.pending[start..self.scanned_bytes].to_vec());
            }
        }

        // No complete object is left, so discard the bytes that have been returned.
        if self.returned_bytes > 0 {
            self.pending = self.pending[self.returned_bytes..].to_vec();
            self.scanned_bytes -= std::mem::take(&mut self.returned_bytes);
        }
        None
    }

    /// The rest at the end of the stream; `None` if it is empty or white space.
    pub(super) fn into_remainder(mut self) -> Option<Vec<u8>> {
        let remainder = self.pending.split_off(self.returned_bytes);
        if remainder.trim_ascii().is_empty() {
            None
        } else {
            Some(remainder)
        }
    }

    /// Advances the scanner by one byte. Returns whether the byte ends an object.
    fn scan_byte(&mut self, byte: u8) -> bool {
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return false;
        }

        match byte {
            b'{' => self.depth += 1,
            // Only objects are messages. Anything else is returned at once, for `read` to reject.
            _ if self.depth == 0 => return !byte.is_ascii_whitespace(),
            b'"' => self.in_string = true,
            b'}' => self.depth -= 1,
            _ => return false,
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use kv_proto::etcdserverpb as pb;
    use proptest::prelude::*;
    use prost_reflect::DescriptorPool;

    use super::*;

    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(kv_proto::FILE_DESCRIPTOR_SET).unwrap());

    fn message_descriptor(name: &str) -> MessageDescriptor {
        POOL.get_message_by_name(&format!("etcdserverpb.{name}"))
            .unwrap()
    }

    fn from_json<M: Message + Default>(name: &str, text: &str) -> Result<M, String> {
        let message = read(message_descriptor(name), text.as_bytes());
        message
            .map(|message| message.transcode_to().unwrap())
            .map_err(|status| {
                assert_eq!(status.code(), tonic::Code::InvalidArgument);
                status.message().to_owned()
            })
    }

    fn to_json(name: &str, message: &impl Message) -> String {
        let message =
            DynamicMessage::decode(message_descriptor(name), message.encode_to_vec().as_slice())
                .unwrap();
        let mut text = Vec::new();
        write(&message, &mut text).unwrap();
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn equivalent_json_spellings_parse_to_the_same_request() {
        let expected = pb::RangeRequest {
            key: "foo".into(),
            range_end: vec![0xff, 0xfb].into(),
            limit: 7,
            revision: i64::MAX,
            sort_order: pb::range_request::SortOrder::Descend.into(),
            sort_target: pb::range_request::SortTarget::Mod.into(),
            serializable: true,
            ..Default::default()
        };
        for text in [
            r#"{"key":"Zm9v","range_end":"//s=","limit":7,"revision":"9223372036854775807",
                "sort_order":"DESCEND","sort_target":"MOD","serializable":true}"#,
            r#"{"key":"Zm9v","rangeEnd":"__s","limit":"7","revision":9223372036854775807,
                "sortOrder":2,"sortTarget":3,"serializable":true,"keysOnly":null,"unknown":{"key":"eA=="}}"#,
            r#" {"key":"eA==","key":"Zm9v","range_end":"//s=","limit":7,"revision":"9223372036854775807",
                "sort_order":"DESCEND","sort_target":"MOD","serializable":true} {"key":"eA=="} whatever"#,
        ] {
            assert_eq!(
                from_json("RangeRequest", text).as_ref(),
                Ok(&expected),
                "{text}"
            );
        }

        for empty in ["", " \n", "{}", "null", r#"{"keyy":"eA=="}"#] {
            assert_eq!(
                from_json("RangeRequest", empty),
                Ok(pb::RangeRequest::default())
            );
        }

        let lease = from_json(
            "LeaseGrantRequest",
            r#"{"TTL":"60","ID":77,"ttl":5,"id":6}"#,
        );
        assert_eq!(lease, Ok(pb::LeaseGrantRequest { ttl: 60, id: 77 }));

        let member = from_json(
            "MemberAddRequest",
            r#"{"peerURLs":["a","b"],"isLearner":true}"#,
        );
        let urls = vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(
            member,
            Ok(pb::MemberAddRequest {
                peer_ur_ls: urls,
                is_learner: true
            })
        );
    }

    #[test]
    fn invalid_requests_are_rejected_with_a_reason() {
        for (text, reason) in [
            ("{", "EOF while parsing"),
            ("[]", "invalid type: sequence"),
            ("5", "invalid type: integer"),
            (r#"{"key":"!!"}"#, "invalid base64"),
            (r#"{"key":5}"#, "base64"),
            (r#"{"limit":"x"}"#, "invalid digit"),
            (r#"{"limit":1.5}"#, "integer"),
            (r#"{"limit":9223372036854775808}"#, "too large"),
            (r#"{"sort_order":"UP"}"#, "UP"),
            (r#"{"serializable":"true"}"#, "boolean"),
        ] {
            let error = from_json::<pb::RangeRequest>("RangeRequest", text).unwrap_err();
            assert!(
                error.starts_with("invalid JSON: ") && error.contains(reason),
                "{text}: {error}"
            );
        }

        let two_operations_in_one = r#"{"success":[{"request_put":{},"request_range":{}}]}"#;
        let error = from_json::<pb::TxnRequest>("TxnRequest", two_operations_in_one).unwrap_err();
        assert!(error.contains("oneof"), "{error}");

        let deeply_nested = r#"{"success":[{"request_txn":"#.repeat(200);
        assert!(from_json::<pb::TxnRequest>("TxnRequest", &deeply_nested).is_err());
    }

    #[test]
    fn zeros_are_omitted_in_responses() {
        let response = pb::LeaseTimeToLiveResponse {
            header: Some(pb::ResponseHeader {
                cluster_id: u64::MAX,
                revision: 5,
                ..Default::default()
            }),
            id: 7,
            ttl: -1,
            keys: vec!["a".into(), "".into()],
            ..Default::default()
        };
        assert_eq!(
            to_json("LeaseTimeToLiveResponse", &response),
            r#"{"header":{"cluster_id":"18446744073709551615","revision":"5"},"ID":"7","TTL":"-1","keys":["YQ==",""]}"#
        );

        let watch = pb::WatchResponse {
            events: vec![
                kv_proto::mvccpb::Event::default(),
                kv_proto::mvccpb::Event {
                    r#type: kv_proto::mvccpb::event::EventType::Delete.into(),
                    kv: Some(Default::default()),
                    prev_kv: None,
                },
            ],
            ..Default::default()
        };
        assert_eq!(
            to_json("WatchResponse", &watch),
            r#"{"events":[{},{"type":"DELETE","kv":{}}]}"#
        );

        let alarm = pb::AlarmMember {
            member_id: 1,
            // An enum value without a name is written as a number.
            alarm: 9,
        };
        assert_eq!(
            to_json("AlarmMember", &alarm),
            r#"{"memberID":"1","alarm":9}"#
        );
        assert_eq!(
            to_json(
                "HashKVResponse",
                &pb::HashKvResponse {
                    hash: 3,
                    ..Default::default()
                }
            ),
            r#"{"hash":3}"#
        );
    }

    #[test]
    fn a_stream_is_split_into_objects() {
        let mut splitter = ObjectSplitter::default();
        let mut push_and_split = |text: &str| {
            splitter.push(text.as_bytes());
            let mut found = Vec::new();
            while let Some(piece) = splitter.next() {
                found.push(String::from_utf8(piece).unwrap());
            }
            found
        };

        assert_eq!(
            push_and_split(r#"{"a":{}}{"b":"}\"{"}"#),
            [r#"{"a":{}}"#, r#"{"b":"}\"{"}"#]
        );
        assert_eq!(push_and_split("\n{\"a\":[{\"x\""), [""; 0]);
        assert_eq!(push_and_split(":1}]} x"), ["\n{\"a\":[{\"x\":1}]}", " x"]);
        assert_eq!(push_and_split("}[\"{"), ["}", "[", "\""]);
        assert_eq!(push_and_split(" "), [""; 0]);
        assert_eq!(splitter.into_remainder().unwrap(), b"{ ");
    }

    /// Splits a stream that arrives `chunk_bytes` bytes at a time. Returns the pieces and the rest.
    fn split(stream: &str, chunk_bytes: usize) -> (Vec<Vec<u8>>, Option<Vec<u8>>) {
        let mut splitter = ObjectSplitter::default();
        let mut pieces = Vec::new();
        for bytes in stream.as_bytes().chunks(chunk_bytes) {
            splitter.push(bytes);
            while let Some(piece) = splitter.next() {
                pieces.push(piece);
            }
        }
        (pieces, splitter.into_remainder())
    }

    proptest! {
        #[test]
        fn splitting_does_not_depend_on_how_the_stream_arrives(
            stream in r#"([ \n]?\{("a":("[{}a\\]*"|\[\{\}\])?)?\}){1,5}"#,
            chunk_bytes in 1usize..7,
        ) {
            prop_assert_eq!(split(&stream, chunk_bytes), split(&stream, stream.len()));
        }

        #[test]
        fn range_request_round_trips_through_json(request in arbitrary_range_request()) {
            let text = to_json("RangeRequest", &request);
            prop_assert_eq!(from_json("RangeRequest", &text), Ok(request));
        }
    }

    fn arbitrary_range_request() -> impl Strategy<Value = pb::RangeRequest> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..20);
        let strategy = (bytes(), bytes(), any::<(i64, i64, i32, i32, bool, bool)>());
        strategy.prop_map(
            |(key, range_end, (limit, revision, order, target, serializable, keys_only))| {
                pb::RangeRequest {
                    key: key.into(),
                    range_end: range_end.into(),
                    limit,
                    revision,
                    sort_order: order,
                    sort_target: target,
                    serializable,
                    keys_only,
                    // An arbitrary value that differs from `revision`.
                    max_create_revision: revision.wrapping_mul(31),
                    ..Default::default()
                }
            },
        )
    }
}
