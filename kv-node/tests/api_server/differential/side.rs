//! One of the two servers. Translates requests and responses between the notation of a sequence and
//! the protocol.
//!
//! The differential test sends the same *sequence* of requests (`Step`s) to etcd and to Quorate,
//! and compares the responses.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicU16, Ordering},
    },
};

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_proto::Method;
use serde_json::{Value, json};

use super::{
    requests::{Step, Transport},
    services::PASSWORDS,
    wire::{ResponseStream, WireClient},
};

/// Fields whose base64 is shown as text.
const BYTES_FIELDS: [&str; 4] = ["key", "range_end", "value", "keys"];
/// Fields with revisions, which count from the beginning of the sequence.
const REVISION_FIELDS: [&str; 10] = [
    "revision",
    "create_revision",
    "mod_revision",
    "compact_revision",
    "start_revision",
    "min_mod_revision",
    "max_mod_revision",
    "min_create_revision",
    "max_create_revision",
    "rev",
];
/// Placeholder, in requests and responses, for the ID of the member that the sequence has added.
pub(super) const ADDED_MEMBER: &str = "$member";
/// An ID that no member has.
pub(super) const UNKNOWN_MEMBER_ID: &str = "7";
/// Prefix of the peer URLs of members that a sequence adds. In a sequence, it is followed by the
/// placeholder port 1 or 2.
const MEMBER_URL_PREFIX: &str = "http://127.0.0.1:";
/// The placeholder ports are mapped to ports above this one. Each new member gets the next two, and
/// the numbering restarts after `MEMBERS_MAX` members.
const MEMBER_PORT_BASE: u16 = 40_000;
const MEMBERS_MAX: u16 = 10_000;
/// Placeholder in requests for the key of the last candidate that was elected.
pub(super) const ELECTED_LEADER: &str = "$leader";
/// Prefix of the names of remembered tokens.
const TOKEN_PREFIX: &str = "token of ";
/// Placeholder in responses for the server's own entry in the member list.
const LOCAL_MEMBER: &str = "$self";
/// Fields that are not compared.
const MASKED_FIELDS: [&str; 4] = ["cluster_id", "member_id", "raft_term", "token"];

/// A server, and what the sequence has learned from its responses.
pub(super) struct ComparedServer {
    client: WireClient,
    base: BaseRevisions,
    /// Values from earlier responses, such as tokens and IDs, that later requests refer to.
    variables: Mutex<HashMap<String, Value>>,
    /// How many members were removed. The ports of new members depend on it.
    removed_members: AtomicU16,
}

/// The revisions at which the current sequence began.
#[derive(Clone, Copy, Default)]
struct BaseRevisions {
    revision: i64,
    auth_revision: i64,
}

impl ComparedServer {
    pub(super) fn new(client: WireClient) -> ComparedServer {
        ComparedServer {
            client,
            base: BaseRevisions::default(),
            variables: Mutex::default(),
            removed_members: AtomicU16::new(0),
        }
    }

    /// Disables authentication, and removes every user, role, lease, key, and member but one. The
    /// next sequence counts revisions from here, and none of its revisions is compacted.
    ///
    /// # Errors
    /// The request that was rejected.
    pub(super) async fn reset(&mut self) -> Result<(), String> {
        self.base = BaseRevisions::default();
        self.variables.lock().unwrap().clear();
        self.disable_auth().await?;

        for user in self.list(Method::UserList, "users").await? {
            self.execute(Method::UserDelete, json!({"name": user}))
                .await?;
        }
        for role in self.list(Method::RoleList, "roles").await? {
            self.execute(Method::RoleDelete, json!({"role": role}))
                .await?;
        }
        for member in self.list(Method::MemberList, "members").await? {
            if member != LOCAL_MEMBER {
                self.execute(Method::MemberRemove, json!({"ID": ADDED_MEMBER}))
                    .await?;
            }
        }
        for lease in self.list(Method::LeaseLeases, "leases").await? {
            self.execute(Method::LeaseRevoke, lease).await?;
        }

        let status = self.execute(Method::AuthStatus, json!({})).await?;
        // The put ensures that the deletion creates a new revision, which is not compacted.
        self.execute(Method::Put, json!({"key": "a"})).await?;
        let everything = json!({"key": "\0", "range_end": "\0"});
        let deleted = self.execute(Method::DeleteRange, everything).await?;

        let parse_revision = |text: &Value| text.as_str().unwrap().parse().unwrap();
        self.base = BaseRevisions {
            revision: parse_revision(&deleted["header"]["revision"]),
            auth_revision: parse_revision(&status["authRevision"]),
        };
        Ok(())
    }

    async fn disable_auth(&self) -> Result<(), String> {
        let disable = Step::json(Method::AuthDisable, json!({}));
        if self.send(&disable).await["http"] == 200 {
            return Ok(());
        }

        // The sequence may have changed the password of root. The login that succeeds stores a
        // token.
        for password in PASSWORDS {
            let root = json!({"name": "root", "password": password});
            self.send(&Step::json(Method::Authenticate, root)).await;
        }

        let as_root = Step {
            user: Some("root"),
            ..disable
        };
        require_success(&as_root, self.send(&as_root).await).map(|_| ())
    }

    /// Calls a list method, and returns the items in `field` of its response.
    async fn list(&self, method: Method, field: &str) -> Result<Vec<Value>, String> {
        match self.execute(method, json!({})).await?[field].take() {
            Value::Array(items) => Ok(items),
            _ => Ok(Vec::new()),
        }
    }

    /// The response to a request that must succeed.
    async fn execute(&self, method: Method, request: Value) -> Result<Value, String> {
        let step = Step::json(method, request);
        let mut response = require_success(&step, self.send(&step).await)?;
        Ok(response["json"][0].take())
    }

    /// Sends a request and returns the normalized response, which may be an error. Over gRPC, a
    /// successful response is an array of messages. Over JSON, that array is in the field `json`,
    /// and the status code is in `http`.
    pub(super) async fn send(&self, step: &Step) -> Value {
        let request = self.resolve_request(step.method, step.request.clone());
        let token = step
            .user
            .and_then(|user| self.variable(&token_variable(user)));
        let token = token.as_ref().and_then(Value::as_str);
        let response = self
            .client
            .send(step.transport, step.method, &request, token)
            .await;

        let first_message = match step.transport {
            Transport::Grpc => &response[0],
            Transport::Json => &response["json"][0],
        };
        self.capture_variables(step, first_message);

        let mut response = normalize_response(step.method, response, self.base);
        let is_etcd_3_7_or_later = quorate_oracle::is_at_least(7);
        if is_etcd_3_7_or_later {
            mask_changes_of_3_7(step, &mut response);
        }
        response
    }

    /// The responses to a stream of requests.
    pub(super) async fn stream(
        &self,
        transport: Transport,
        method: Method,
        requests: &[Value],
    ) -> ResponseStream {
        let requests = requests
            .iter()
            .map(|request| self.resolve_request(method, request.clone()));
        let responses = self
            .client
            .stream(transport, method, requests.collect())
            .await;
        let base = self.base;
        responses.map(move |response| normalize_response(method, response, base))
    }

    fn variable(&self, name: &str) -> Option<Value> {
        self.variables.lock().unwrap().get(name).cloned()
    }

    /// Remembers values that later requests refer to.
    fn capture_variables(&self, step: &Step, response: &Value) {
        let succeeded = !response["header"].is_null();
        let (name, value) = match step.method {
            Method::Authenticate => (
                token_variable(step.request["name"].as_str().unwrap_or_default()),
                &response["token"],
            ),
            Method::Campaign => (ELECTED_LEADER.to_owned(), &response["leader"]),
            Method::MemberAdd => (ADDED_MEMBER.to_owned(), &response["member"]["ID"]),
            // While authentication is disabled, etcd rejects tokens.
            Method::AuthDisable if succeeded => {
                self.variables
                    .lock()
                    .unwrap()
                    .retain(|name, _| !name.starts_with(TOKEN_PREFIX));
                return;
            }
            Method::MemberRemove if succeeded => {
                self.removed_members.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Method::MemberList => (ADDED_MEMBER.to_owned(), &added_member(response)["ID"]),
            _ => return,
        };

        if !value.is_null() {
            self.variables.lock().unwrap().insert(name, value.clone());
        }
    }

    /// Translates a request from the notation of the sequence to the protocol.
    fn resolve_request(&self, method: Method, mut request: Value) -> Value {
        visit_strings(&mut request, &mut |name, text| {
            if is_bytes_field(method, name) {
                let bytes: Vec<u8> = text.chars().map(|c| u8::try_from(c).unwrap()).collect();
                *text = STANDARD.encode(bytes);
            } else if REVISION_FIELDS.contains(&name)
                && let Some(revision) = text.strip_prefix('+')
            {
                *text = (self.base.revision + revision.parse::<i64>().unwrap()).to_string();
            } else if name == "peerURLs"
                && let Some(placeholder_port) = text.strip_prefix(MEMBER_URL_PREFIX)
            {
                // etcd derives member IDs from the URLs and the current second, and rejects the IDs
                // of removed members. So each removal moves on to two new ports.
                let generation = self.removed_members.load(Ordering::Relaxed) % MEMBERS_MAX;
                *text = format!(
                    "{MEMBER_URL_PREFIX}{}",
                    MEMBER_PORT_BASE + 2 * generation + placeholder_port.parse::<u16>().unwrap()
                );
            }
        });

        if request["leader"] == ELECTED_LEADER {
            request["leader"] = self.variable(ELECTED_LEADER).unwrap_or_default();
        }
        if request["ID"] == ADDED_MEMBER {
            request["ID"] = self
                .variable(ADDED_MEMBER)
                .unwrap_or_else(|| UNKNOWN_MEMBER_ID.into());
        }
        request
    }
}

fn require_success(step: &Step, response: Value) -> Result<Value, String> {
    if response["http"] == 200 {
        Ok(response)
    } else {
        Err(format!("{step:?}: {response}"))
    }
}

/// The name under which a user's last token is remembered.
fn token_variable(user: &str) -> String {
    format!("{TOKEN_PREFIX}{user}")
}

/// The member that a sequence has added. It has no name, because it never started.
fn added_member(response: &Value) -> &Value {
    let members = response["members"]
        .as_array()
        .map_or(&[][..], Vec::as_slice);
    let added = members.iter().find(|member| is_added_member(member));
    added.unwrap_or(&Value::Null)
}

fn is_added_member(member: &Value) -> bool {
    member["name"].as_str().is_none_or(str::is_empty)
}

/// Whether a field contains bytes. Names are text, except those of locks and elections.
fn is_bytes_field(method: Method, field: &str) -> bool {
    let is_lock_or_election =
        ["v3lockpb.Lock", "v3electionpb.Election"].contains(&method.service());
    BYTES_FIELDS.contains(&field) || (is_lock_or_election && field == "name")
}

/// Translates a response from the protocol to the notation of a sequence that began at `base`.
fn normalize_response(method: Method, mut value: Value, base: BaseRevisions) -> Value {
    visit_strings(&mut value, &mut |name, text| {
        let make_relative = |base: i64, text: &mut String| {
            let number: i64 = text.parse().unwrap();
            // The base is 0 during `reset`, which needs the absolute revisions.
            if base != 0 {
                *text = format!("{:+}", number - base);
            }
        };

        if is_bytes_field(method, name) {
            let bytes = STANDARD.decode(&text).unwrap();
            *text = bytes.into_iter().map(char::from).collect();
        } else if REVISION_FIELDS.contains(&name) {
            make_relative(base.revision, text);
        } else if name == "peerURLs"
            && let Some(port) = text.strip_prefix(MEMBER_URL_PREFIX)
        {
            // Reverses the mapping of `resolve_request` to port 1 or 2. The ports of the server
            // itself are below `MEMBER_PORT_BASE`, and stay as they are.
            if let Some(offset) = port
                .parse::<u16>()
                .unwrap()
                .checked_sub(MEMBER_PORT_BASE + 1)
            {
                *text = format!("{MEMBER_URL_PREFIX}{}", offset % 2 + 1);
            }
        } else if text == "etcdserver: member ID already exist" {
            // etcd returns this if the same URLs are added twice in one second.
            *text = "etcdserver: Peer URLs already exists".to_owned();
        } else if name == "authRevision" {
            make_relative(base.auth_revision, text);
        } else if MASKED_FIELDS.contains(&name) {
            text.clear();
        }
    });

    mask_and_sort(&mut value);
    value
}

/// If several of these errors apply to a write, etcd 3.7 can report a different one from etcd 3.5
/// and Quorate.
const INTERCHANGEABLE_ERRORS: [&str; 4] = [
    "etcdserver: key not found",
    "etcdserver: requested lease not found",
    "etcdserver: mvcc: required revision is a future revision",
    "etcdserver: mvcc: required revision has been compacted",
];

/// Masks the responses in which etcd 3.7 differs from 3.5. Quorate follows 3.5 there, so they are
/// compared only when that release is installed.
fn mask_changes_of_3_7(step: &Step, response: &mut Value) {
    let text = response.to_string();
    if matches!(step.method, Method::Put | Method::Txn)
        && INTERCHANGEABLE_ERRORS
            .iter()
            .any(|error| text.contains(error))
    {
        *response = INTERCHANGEABLE_ERRORS.as_slice().into();
    }

    if step.request.to_string().contains(r#""keys_only":true"#) {
        remove_leases_from_valueless_keys(response);
    }
}

/// Masks the leases in the results of `keys_only` ranges, on which etcd 3.5 and 3.7 disagree.
fn remove_leases_from_valueless_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_leases_from_valueless_keys),
        Value::Object(fields) if !fields.contains_key("value") => {
            fields.remove("lease");
            fields
                .values_mut()
                .for_each(remove_leases_from_valueless_keys);
        }
        _ => {}
    }
}

/// Masks the remaining time of leases and the IDs of members, and sorts lists without a defined
/// order.
fn mask_and_sort(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(mask_and_sort),
        Value::Object(fields) => {
            // In a response to `LeaseTimeToLive`, `TTL` is the remaining time.
            if fields.contains_key("grantedTTL") {
                fields["TTL"] = Value::Null;
            }
            for (name, value) in fields {
                match (name.as_str(), value) {
                    ("members", Value::Array(members)) => {
                        members.iter_mut().for_each(mask_member);
                        members.sort_by_key(Value::to_string);
                    }
                    ("member", member) => mask_member(member),
                    ("leases" | "keys" | "perm", Value::Array(items)) => {
                        items.sort_by_key(Value::to_string)
                    }
                    (_, value) => mask_and_sort(value),
                }
            }
        }
        _ => {}
    }
}

/// Replaces what differs between the servers by placeholders: the random ID of an added member, and
/// the whole entry of the server itself.
fn mask_member(member: &mut Value) {
    if is_added_member(member) {
        member["ID"] = ADDED_MEMBER.into();
    } else {
        *member = LOCAL_MEMBER.into();
    }
}

/// Calls `visit` for every string, with the name of its field.
fn visit_strings(value: &mut Value, visit: &mut impl FnMut(&str, &mut String)) {
    fn walk(name: &str, value: &mut Value, visit: &mut impl FnMut(&str, &mut String)) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| walk(name, item, visit)),
            Value::Object(fields) => fields
                .iter_mut()
                .for_each(|(name, value)| walk(name, value, visit)),
            Value::String(text) => visit(name, text),
            _ => {}
        }
    }
    walk("", value, visit);
}
