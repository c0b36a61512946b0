//! One of the two servers. Translates requests and responses between the notation of a sequence and
//! the protocol.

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
    requests::{Step, Via},
    services::PASSWORDS,
    wire::{Conversation, Wire},
};

/// Fields whose base64 is shown as text.
const BYTES: [&str; 4] = ["key", "range_end", "value", "keys"];
/// Fields with revisions, which count from the beginning of the sequence.
const REVISIONS: [&str; 10] = [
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
/// In a request: the ID of the member that the sequence has added. In a response: stands for that
/// ID.
pub(super) const MEMBER: &str = "$member";
/// Prefix of the URLs of members that a sequence adds. It is followed by 1 or 2.
const MEMBER_URL: &str = "http://127.0.0.1:";
/// The ports of those members start here. They are used again after `MEMBERS_MAX` members.
const MEMBER_PORTS_FROM: u16 = 40_000;
const MEMBERS_MAX: u16 = 10_000;
/// In a request: the key of the last candidate that was elected.
pub(super) const LEADER: &str = "$leader";
/// Prefix of the names of remembered tokens.
const TOKEN_OF: &str = "token of ";
/// In a response: the server itself, as a member.
const SELF: &str = "$self";
/// Fields that are not compared.
const MASKED: [&str; 4] = ["cluster_id", "member_id", "raft_term", "token"];

/// A server, and what the sequence has learned from its responses.
pub(super) struct Side {
    wire: Wire,
    base: Base,
    known: Mutex<HashMap<String, Value>>,
    /// How many members were removed. The ports of new members depend on it.
    removed: AtomicU16,
}

/// Where the sequence began.
#[derive(Clone, Copy, Default)]
struct Base {
    revision: i64,
    auth_revision: i64,
}

impl Side {
    pub(super) fn new(wire: Wire) -> Side {
        Side {
            wire,
            base: Base::default(),
            known: Mutex::default(),
            removed: AtomicU16::new(0),
        }
    }

    /// Disables authentication, and removes every user, role, lease, key, and member but one. The
    /// next sequence counts revisions from here, and none of its revisions is compacted.
    ///
    /// # Errors
    /// The request that was rejected.
    pub(super) async fn reset(&mut self) -> Result<(), String> {
        self.base = Base::default();
        self.known.lock().unwrap().clear();
        self.disable_auth().await?;
        for user in self.list(Method::UserList, "users").await? {
            self.done(Method::UserDelete, json!({"name": user})).await?;
        }
        for role in self.list(Method::RoleList, "roles").await? {
            self.done(Method::RoleDelete, json!({"role": role})).await?;
        }
        for member in self.list(Method::MemberList, "members").await? {
            if member != SELF {
                self.done(Method::MemberRemove, json!({"ID": MEMBER}))
                    .await?;
            }
        }
        for lease in self.list(Method::LeaseLeases, "leases").await? {
            self.done(Method::LeaseRevoke, lease).await?;
        }
        let status = self.done(Method::AuthStatus, json!({})).await?;
        self.done(Method::Put, json!({"key": "a"})).await?;
        let everything = json!({"key": "\0", "range_end": "\0"});
        let deleted = self.done(Method::DeleteRange, everything).await?;
        let number = |text: &Value| text.as_str().unwrap().parse().unwrap();
        self.base = Base {
            revision: number(&deleted["header"]["revision"]),
            auth_revision: number(&status["authRevision"]),
        };
        Ok(())
    }

    async fn disable_auth(&self) -> Result<(), String> {
        let disable = Step::json(Method::AuthDisable, json!({}));
        if self.ask(&disable).await["http"] == 200 {
            return Ok(());
        }
        for password in PASSWORDS {
            let root = json!({"name": "root", "password": password});
            self.ask(&Step::json(Method::Authenticate, root)).await;
        }
        let by_root = Step {
            user: Some("root"),
            ..disable
        };
        succeeded(&by_root, self.ask(&by_root).await).map(|_| ())
    }

    async fn list(&self, method: Method, field: &str) -> Result<Vec<Value>, String> {
        match self.done(method, json!({})).await?[field].take() {
            Value::Array(items) => Ok(items),
            _ => Ok(Vec::new()),
        }
    }

    /// The response to a request that must succeed.
    async fn done(&self, method: Method, request: Value) -> Result<Value, String> {
        let step = Step::json(method, request);
        let mut answer = succeeded(&step, self.ask(&step).await)?;
        Ok(answer["json"][0].take())
    }

    /// The response to a request, which may be an error.
    pub(super) async fn ask(&self, step: &Step) -> Value {
        let request = self.absolute(step.method, step.request.clone());
        let token = step.user.and_then(|user| self.known(&token_of(user)));
        let token = token.as_ref().and_then(Value::as_str);
        let answer = self.wire.ask(step.via, step.method, &request, token).await;
        let first = match step.via {
            Via::Grpc => &answer[0],
            Via::Json => &answer["json"][0],
        };
        self.learn(step, first);
        let mut answer = relative(step.method, answer, self.base);
        if quorate_oracle::is_at_least(7) {
            mask_changes_of_3_7(step, &mut answer);
        }
        answer
    }

    /// The responses to a stream of requests.
    pub(super) async fn stream(
        &self,
        via: Via,
        method: Method,
        requests: &[Value],
    ) -> Conversation {
        let requests = requests
            .iter()
            .map(|request| self.absolute(method, request.clone()));
        let conversation = self.wire.stream(via, method, requests.collect()).await;
        let base = self.base;
        conversation.map(move |answer| relative(method, answer, base))
    }

    fn known(&self, name: &str) -> Option<Value> {
        self.known.lock().unwrap().get(name).cloned()
    }

    /// Remembers values that later requests refer to.
    fn learn(&self, step: &Step, answer: &Value) {
        let (name, value) = match step.method {
            Method::Authenticate => (
                token_of(step.request["name"].as_str().unwrap_or_default()),
                &answer["token"],
            ),
            Method::Campaign => (LEADER.to_owned(), &answer["leader"]),
            Method::MemberAdd => (MEMBER.to_owned(), &answer["member"]["ID"]),
            // While authentication is disabled, etcd rejects tokens.
            Method::AuthDisable if !answer["header"].is_null() => {
                self.known
                    .lock()
                    .unwrap()
                    .retain(|name, _| !name.starts_with(TOKEN_OF));
                return;
            }
            Method::MemberRemove if !answer["header"].is_null() => {
                self.removed.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Method::MemberList => (MEMBER.to_owned(), &stranger(answer)["ID"]),
            _ => return,
        };
        if !value.is_null() {
            self.known.lock().unwrap().insert(name, value.clone());
        }
    }

    /// Translates a request from the notation of the sequence to the protocol.
    fn absolute(&self, method: Method, mut request: Value) -> Value {
        each_text(&mut request, &mut |name, text| {
            if is_bytes(method, name) {
                let bytes: Vec<u8> = text.chars().map(|c| u8::try_from(c).unwrap()).collect();
                *text = STANDARD.encode(bytes);
            } else if REVISIONS.contains(&name)
                && let Some(revision) = text.strip_prefix('+')
            {
                *text = (self.base.revision + revision.parse::<i64>().unwrap()).to_string();
            } else if name == "peerURLs"
                && let Some(member) = text.strip_prefix(MEMBER_URL)
            {
                // etcd derives member IDs from the URLs and the current second, and rejects the IDs
                // of removed members.
                let nth = self.removed.load(Ordering::Relaxed) % MEMBERS_MAX;
                *text = format!(
                    "{MEMBER_URL}{}",
                    MEMBER_PORTS_FROM + 2 * nth + member.parse::<u16>().unwrap()
                );
            }
        });
        if request["leader"] == LEADER {
            request["leader"] = self.known(LEADER).unwrap_or_default();
        }
        if request["ID"] == MEMBER {
            request["ID"] = self.known(MEMBER).unwrap_or_else(|| "7".into());
        }
        request
    }
}

fn succeeded(step: &Step, answer: Value) -> Result<Value, String> {
    if answer["http"] == 200 {
        Ok(answer)
    } else {
        Err(format!("{step:?}: {answer}"))
    }
}

/// The name under which a user's last token is remembered.
fn token_of(user: &str) -> String {
    format!("{TOKEN_OF}{user}")
}

/// The member that a sequence has added. It has no name, because it never started.
fn stranger(answer: &Value) -> &Value {
    let members = answer["members"].as_array().map_or(&[][..], Vec::as_slice);
    let stranger = members.iter().find(|member| is_stranger(member));
    stranger.unwrap_or(&Value::Null)
}

fn is_stranger(member: &Value) -> bool {
    member["name"].as_str().is_none_or(str::is_empty)
}

/// Whether a field contains bytes. Names are text, except those of locks and elections.
fn is_bytes(method: Method, field: &str) -> bool {
    let of_services = ["v3lockpb.Lock", "v3electionpb.Election"].contains(&method.service());
    BYTES.contains(&field) || (of_services && field == "name")
}

/// Translates a response from the protocol to the notation of a sequence that began at `base`.
fn relative(method: Method, mut value: Value, base: Base) -> Value {
    each_text(&mut value, &mut |name, text| {
        let count_from = |base: i64, text: &mut String| {
            let number: i64 = text.parse().unwrap();
            if base != 0 {
                *text = format!("{:+}", number - base);
            }
        };
        if is_bytes(method, name) {
            let bytes = STANDARD.decode(&text).unwrap();
            *text = bytes.into_iter().map(char::from).collect();
        } else if REVISIONS.contains(&name) {
            count_from(base.revision, text);
        } else if name == "peerURLs"
            && let Some(port) = text.strip_prefix(MEMBER_URL)
        {
            // The ports of the server itself are lower.
            if let Some(above) = port
                .parse::<u16>()
                .unwrap()
                .checked_sub(MEMBER_PORTS_FROM + 1)
            {
                *text = format!("{MEMBER_URL}{}", above % 2 + 1);
            }
        } else if text == "etcdserver: member ID already exist" {
            // etcd returns this if the same URLs are added twice in one second.
            *text = "etcdserver: Peer URLs already exists".to_owned();
        } else if name == "authRevision" {
            count_from(base.auth_revision, text);
        } else if MASKED.contains(&name) {
            text.clear();
        }
    });
    arrange(&mut value);
    value
}

/// If a write has several of these errors, etcd 3.7 does not name the same one as 3.5 and Quorate.
const RIVAL_ERRORS: [&str; 4] = [
    "etcdserver: key not found",
    "etcdserver: requested lease not found",
    "etcdserver: mvcc: required revision is a future revision",
    "etcdserver: mvcc: required revision has been compacted",
];

/// Masks what the comparison with 3.5 covers, and 3.7 does differently.
fn mask_changes_of_3_7(step: &Step, answer: &mut Value) {
    let text = answer.to_string();
    if matches!(step.method, Method::Put | Method::Txn)
        && RIVAL_ERRORS.iter().any(|error| text.contains(error))
    {
        *answer = RIVAL_ERRORS.as_slice().into();
    }
    if step.request.to_string().contains(r#""keys_only":true"#) {
        remove_leases_of_bare_keys(answer);
    }
}

fn remove_leases_of_bare_keys(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_leases_of_bare_keys),
        Value::Object(fields) if !fields.contains_key("value") => {
            fields.remove("lease");
            fields.values_mut().for_each(remove_leases_of_bare_keys);
        }
        _ => {}
    }
}

/// Masks the remaining time of leases and the IDs of members, and sorts lists without a defined
/// order.
fn arrange(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(arrange),
        Value::Object(fields) => {
            if fields.contains_key("grantedTTL") {
                fields["TTL"].take();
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
                    (_, value) => arrange(value),
                }
            }
        }
        _ => {}
    }
}

/// The servers themselves have different names, and IDs are random.
fn mask_member(member: &mut Value) {
    if is_stranger(member) {
        member["ID"] = MEMBER.into();
    } else {
        *member = SELF.into();
    }
}

/// Calls `change` for every string, with the name of its field.
fn each_text(value: &mut Value, change: &mut impl FnMut(&str, &mut String)) {
    fn walk(name: &str, value: &mut Value, change: &mut impl FnMut(&str, &mut String)) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| walk(name, item, change)),
            Value::Object(fields) => fields
                .iter_mut()
                .for_each(|(name, value)| walk(name, value, change)),
            Value::String(text) => change(name, text),
            _ => {}
        }
    }
    walk("", value, change);
}
