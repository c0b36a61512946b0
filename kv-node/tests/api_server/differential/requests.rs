//! The requests of a sequence, in a readable form.
//!
//! Requests are JSON, but bytes are written as text (one character for each byte), and `+N` is the
//! Nth revision of the sequence.

use std::fmt;

use kv_proto::Method;
use proptest::{collection::vec, option::weighted, prelude::*, sample::select};
use serde_json::{Map, Value, json};

use super::services;

/// How a request is sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum Transport {
    Grpc,
    Json,
}

/// Maximum number of requests in a sequence.
const STEPS_MAX: usize = 14;
/// Maximum number of levels of nested transactions.
const TXN_DEPTH_MAX: u32 = 2;

/// One request.
#[derive(Clone)]
pub(super) struct Step {
    pub(super) transport: Transport,
    /// The user whose token is sent, if any.
    pub(super) user: Option<&'static str>,
    pub(super) method: Method,
    pub(super) request: Value,
}

impl Step {
    /// A request without a token, over JSON.
    pub(super) fn json(method: Method, request: Value) -> Step {
        Step {
            transport: Transport::Json,
            user: None,
            method,
            request,
        }
    }
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} {} {}",
            self.transport,
            self.method.name(),
            self.request
        )?;
        if let Some(user) = self.user {
            write!(f, " by {user}")?;
        }
        Ok(())
    }
}

/// A method and its request.
pub(super) type MethodCall = (Method, Value);

/// A sequence of these requests, each over gRPC or JSON.
pub(super) fn steps(
    requests: BoxedStrategy<MethodCall>,
    users: &'static [Option<&'static str>],
) -> impl Strategy<Value = Vec<Step>> + use<> {
    let step = (
        select(vec![Transport::Grpc, Transport::Json]),
        select(users),
        requests,
    );
    let step = step.prop_map(|(transport, user, (method, request))| Step {
        transport,
        user,
        method,
        request,
    });
    vec(step, 1..STEPS_MAX)
}

/// A request to the KV, Lease, Lock or Election service.
pub(super) fn data_request() -> BoxedStrategy<MethodCall> {
    prop_oneof![
        6 => range().prop_map(|request| (Method::Range, request)),
        6 => put().prop_map(|request| (Method::Put, request)),
        3 => delete_range().prop_map(|request| (Method::DeleteRange, request)),
        6 => txn(TXN_DEPTH_MAX).prop_map(|request| (Method::Txn, request)),
        1 => compaction().prop_map(|request| (Method::Compact, request)),
        3 => lease_grant().prop_map(|request| (Method::LeaseGrant, request)),
        1 => lease_request(vec![]).prop_map(|request| (Method::LeaseRevoke, request)),
        1 => lease_request(vec![]).prop_map(|request| (Method::LeaseKeepAlive, request)),
        1 => lease_request(vec![("keys", 0.6, just_true())]).prop_map(|request| (Method::LeaseTimeToLive, request)),
        1 => Just((Method::LeaseLeases, json!({}))),
        1 => services::lock_or_election(),
    ]
    .boxed()
}

/// The name of a field, the probability that it is present, and the strategy for its value.
type FieldSpec = (&'static str, f64, BoxedStrategy<Value>);

/// An object whose fields are each present with a given probability.
pub(super) fn object(fields: Vec<FieldSpec>) -> BoxedStrategy<Value> {
    let names: Vec<_> = fields.iter().map(|(name, ..)| *name).collect();
    let values: Vec<_> = fields
        .into_iter()
        .map(|(_, probability, value)| match probability {
            1.0 => value.prop_map(Some).boxed(),
            _ => weighted(probability, value).boxed(),
        })
        .collect();

    values
        .prop_map(move |values| {
            let fields = names.iter().zip(values);
            let fields = fields.filter_map(|(name, value)| Some(((*name).to_owned(), value?)));
            Value::Object(fields.collect::<Map<_, _>>())
        })
        .boxed()
}

/// Picks one of the strings. A string that is repeated is picked more often.
pub(super) fn one_of(values: &[&'static str]) -> BoxedStrategy<Value> {
    select(values.to_vec()).prop_map(Value::from).boxed()
}

pub(super) fn number(range: std::ops::Range<i64>) -> BoxedStrategy<Value> {
    range.prop_map(Value::from).boxed()
}

pub(super) fn just_true() -> BoxedStrategy<Value> {
    Just(Value::from(true)).boxed()
}

pub(super) fn key() -> BoxedStrategy<Value> {
    one_of(&["a", "a", "a", "b", "b", "ab", "c", "d", "\0", "\u{ff}"])
}

/// Range ends. Depending on the key, the range is a prefix, includes all following keys (`\0`), or
/// is empty.
pub(super) fn range_end() -> BoxedStrategy<Value> {
    one_of(&["b", "b", "c", "e", "\0", "\0", "ac", "a", "\u{ff}\u{ff}"])
}

/// Mostly a revision that the sequence can reach, and sometimes a future or a negative one.
fn revision() -> BoxedStrategy<Value> {
    let relative = (0..14).prop_map(|revision| Value::from(format!("+{revision}")));
    prop_oneof![12 => relative, 1 => Just(json!("+1000")), 1 => Just(json!("-1"))].boxed()
}

pub(super) fn value() -> BoxedStrategy<Value> {
    one_of(&["", "x", "y", "\u{80}\0z"])
}

pub(super) fn range() -> BoxedStrategy<Value> {
    object(vec![
        ("key", 0.97, key()),
        ("range_end", 0.6, range_end()),
        ("limit", 0.3, number(-1..4)),
        ("revision", 0.4, revision()),
        (
            "sort_order",
            0.4,
            one_of(&["NONE", "ASCEND", "DESCEND", "DESCEND"]),
        ),
        (
            "sort_target",
            0.4,
            one_of(&["KEY", "VERSION", "CREATE", "MOD", "VALUE"]),
        ),
        ("serializable", 0.2, just_true()),
        ("keys_only", 0.1, just_true()),
        ("count_only", 0.1, just_true()),
        ("min_mod_revision", 0.1, revision()),
        ("max_mod_revision", 0.1, revision()),
        ("min_create_revision", 0.1, revision()),
        ("max_create_revision", 0.1, revision()),
    ])
}

pub(super) fn put() -> BoxedStrategy<Value> {
    object(vec![
        ("key", 0.98, key()),
        ("value", 0.8, value()),
        ("lease", 0.3, number(0..4)),
        ("prev_kv", 0.3, just_true()),
        ("ignore_value", 0.1, just_true()),
        ("ignore_lease", 0.1, just_true()),
    ])
}

pub(super) fn delete_range() -> BoxedStrategy<Value> {
    object(vec![
        ("key", 0.97, key()),
        ("range_end", 0.4, range_end()),
        ("prev_kv", 0.4, just_true()),
    ])
}

fn compaction() -> BoxedStrategy<Value> {
    object(vec![
        ("revision", 0.95, revision()),
        ("physical", 0.1, just_true()),
    ])
}

/// Leases that outlive the test, or whose TTL is one second above the maximum.
fn lease_grant() -> BoxedStrategy<Value> {
    let ttl = prop_oneof![9 => 100_000i64..100_003, 1 => Just(9_000_000_001)];
    lease_request(vec![("TTL", 1.0, ttl.prop_map(Value::from).boxed())])
}

/// A request that names a lease.
fn lease_request(mut fields: Vec<FieldSpec>) -> BoxedStrategy<Value> {
    fields.push(("ID", 1.0, number(1..4)));
    object(fields)
}

/// A transaction with up to `depth` levels of nested transactions.
pub(super) fn txn(depth: u32) -> BoxedStrategy<Value> {
    object(vec![
        ("compare", 0.7, array_up_to(compare(), 3)),
        ("success", 0.8, array_up_to(op(depth), 4)),
        ("failure", 0.6, array_up_to(op(depth), 3)),
    ])
}

fn array_up_to(item: BoxedStrategy<Value>, max_len: usize) -> BoxedStrategy<Value> {
    vec(item, 0..=max_len).prop_map(Value::from).boxed()
}

fn op(depth: u32) -> BoxedStrategy<Value> {
    let wrap_in_field = |name: &'static str, request: BoxedStrategy<Value>| {
        request.prop_map(move |request| Value::Object(Map::from_iter([(name.to_owned(), request)])))
    };
    let single_op = prop_oneof![
        3 => wrap_in_field("request_range", range()),
        4 => wrap_in_field("request_put", put()),
        2 => wrap_in_field("request_delete_range", delete_range()),
    ];

    if depth == 0 {
        single_op.boxed()
    } else {
        prop_oneof![6 => single_op, 1 => wrap_in_field("request_txn", txn(depth - 1))].boxed()
    }
}

/// A comparison. Its target usually matches its operand, but is sometimes chosen at random.
fn compare() -> BoxedStrategy<Value> {
    let target = one_of(&["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]);
    let operand = prop_oneof![
        number(0..3).prop_map(|operand| json!({"version": operand})),
        revision().prop_map(|operand| json!({"create_revision": operand})),
        revision().prop_map(|operand| json!({"mod_revision": operand})),
        value().prop_map(|operand| json!({"value": operand})),
        number(0..4).prop_map(|operand| json!({"lease": operand})),
        Just(json!({})),
    ];
    let common_fields = object(vec![
        ("key", 0.98, key()),
        ("range_end", 0.3, range_end()),
        (
            "result",
            0.8,
            one_of(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]),
        ),
    ]);

    (common_fields, operand, weighted(0.05, target))
        .prop_map(move |(mut compare, mut operand, other_target)| {
            compare["target"] = other_target.unwrap_or_else(|| matching_target(&operand));
            let fields = compare.as_object_mut().unwrap();
            fields.append(operand.as_object_mut().unwrap());
            compare
        })
        .boxed()
}

/// The compare target that belongs to the operand's field.
fn matching_target(operand: &Value) -> Value {
    match operand.as_object().and_then(|fields| fields.keys().next()) {
        Some(name) if name == "create_revision" => json!("CREATE"),
        Some(name) if name == "mod_revision" => json!("MOD"),
        Some(name) => json!(name.to_uppercase()),
        None => json!("VERSION"),
    }
}
