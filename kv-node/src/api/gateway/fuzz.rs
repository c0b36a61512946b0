//! Fuzz target for the JSON gateway. Ordinary tests run it, too.

use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor};

use super::{
    json::{self, ObjectSplitter},
    routes::ROUTES,
};
use crate::api::fuzz::check_named_message;

static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| ROUTES.all().cloned().collect());

/// Uses the input as a request. The first byte is the index of the method, the rest is the body.
///
/// # Panics
/// If the service cannot decode a message, or a message changes when it is converted to JSON and
/// back.
pub fn json(input: &[u8]) {
    let Some((index, body)) = input.split_first() else {
        return;
    };

    let method = &METHODS[usize::from(*index) % METHODS.len()];
    if method.is_client_streaming() {
        check_stream(method, body);
    } else {
        check_message(method, body);
    }
}

fn check_message(method: &MethodDescriptor, text: &[u8]) {
    let message = match json::read(method.input(), text) {
        Ok(message) => message,
        Err(status) => {
            assert!(status.code() == tonic::Code::InvalidArgument && !status.message().is_empty());
            return;
        }
    };
    // Asserts that the encoded message can be decoded as the request type of this name.
    check_named_message(method.input().full_name(), &message.encode_to_vec());

    let mut text = Vec::new();
    json::write(&message, &mut text).expect("every message can be converted to JSON");
    let reparsed: DynamicMessage = json::read(method.input(), &text).expect("it was written here");
    assert_eq!(reparsed.encode_to_vec(), message.encode_to_vec());
}

/// The messages must not depend on how the body is split when it arrives.
fn check_stream(method: &MethodDescriptor, body: &[u8]) {
    let split = |chunk_bytes: usize| {
        let mut splitter = ObjectSplitter::default();
        let mut texts = Vec::new();
        for bytes in body.chunks(chunk_bytes) {
            splitter.push(bytes);
            texts.extend(std::iter::from_fn(|| splitter.next()));
        }
        texts.extend(splitter.into_remainder());
        texts
    };

    let whole_body_bytes = body.len().max(1);
    let small_chunk_bytes = 3;
    let texts = split(whole_body_bytes);
    assert_eq!(split(small_chunk_bytes), texts);

    for text in texts {
        check_message(method, &text);
    }
}

/// Bodies with keys, values or nested messages.
pub fn json_seeds() -> Vec<Vec<u8>> {
    [
        (
            "Range",
            r#"{"key":"Zm9v","range_end":"AA==","limit":"3","sort_order":"DESCEND","sortTarget":3}"#,
        ),
        ("Put", r#"{"key":"Zm9v","value":"YmFy","lease":"7","prev_kv":true}"#),
        ("DeleteRange", r#"{"key":"YQ","rangeEnd":"__s="}"#),
        (
            "Txn",
            r#"{"compare":[{"key":"YQ==","target":"VALUE","result":"GREATER","value":"MA=="}],
                "success":[{"request_txn":{"failure":[{"requestPut":{"key":"YQ==","value":"MQ=="}}]}}],
                "failure":[{"request_range":{"key":"YQ=="}},{"request_delete_range":{"key":"Yg=="}}]}"#,
        ),
        ("Compact", r#"{"revision":"2","physical":true,"unknown":[{"key":null}]}"#),
        (
            "Watch",
            "{\"create_request\":{\"key\":\"YQ==\",\"filters\":[\"NOPUT\",1]}}\n{\"cancel_request\":{\"watch_id\":1}} x",
        ),
        ("LeaseKeepAlive", r#"{"ID":7} {"ID":"9223372036854775807"}"#),
        ("LeaseGrant", r#"{"TTL":60.0,"ID":-1}"#),
        ("MemberAdd", r#"{"peerURLs":["http://a:1","b"],"isLearner":true}"#),
        (
            "RoleGrantPermission",
            r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"AA=="}}"#,
        ),
        ("Campaign", r#"{"name":"bg==","lease":7,"value":"dg=="}"#),
        ("Status", ""),
    ]
    .into_iter()
    .map(|(name, body)| {
        let index = METHODS.iter().position(|method| method.name() == name);
        let index = index.and_then(|index| u8::try_from(index).ok());
        [&[index.expect("the method is in the table")], body.as_bytes()].concat()
    })
    .collect()
}
