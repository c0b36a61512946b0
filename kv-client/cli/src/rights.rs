//! Names the permission that a user lacks. The server's error cannot, because clients compare its
//! text with etcd's.

use bytes::Bytes;
use kv_client::{Client, Config, internals::ZERO_KEY, prefix_end};
use kv_process::words::list;
use kv_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthRoleGetRequest, AuthUserGetRequest, PutRequest, TxnRequest, request_op::Request,
    },
};

use super::{pasteable::key_arguments, text};

/// Number of permissions that a hint names.
const NAMED_MAX: usize = 3;

/// Access to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Right {
    key: Bytes,
    range_end: Bytes,
    access: Type,
}

/// Everything that a request needs.
#[derive(Debug, Default)]
pub(super) struct Needs {
    rights: Vec<Right>,
    /// Whether it uses a lease, whose other keys count as well.
    has_lease: bool,
}

impl Needs {
    pub(super) fn of_keys(access: Type, (key, range_end): (Bytes, Bytes)) -> Needs {
        let mut needs = Needs::default();
        needs.add(access, &key, &range_end);
        needs
    }

    /// For the queue of a lock or an election.
    pub(super) fn of_queue(name: &[u8], access: Type) -> Needs {
        let prefix = Bytes::from([name, b"/"].concat());
        Needs::of_keys(access, (prefix.clone(), prefix_end(&prefix)))
    }

    pub(super) fn of(request: &Request) -> Needs {
        let mut needs = Needs::default();
        needs.add_request(request);
        needs
    }

    fn add(&mut self, access: Type, key: &Bytes, range_end: &Bytes) {
        self.rights.push(Right {
            key: key.clone(),
            range_end: range_end.clone(),
            access,
        });
    }

    fn add_request(&mut self, request: &Request) {
        let writing = |prev_kv| {
            if prev_kv {
                Type::Readwrite
            } else {
                Type::Write
            }
        };
        match request {
            Request::RequestRange(range) => self.add(Type::Read, &range.key, &range.range_end),
            Request::RequestPut(PutRequest {
                key,
                lease,
                prev_kv,
                ..
            }) => {
                self.has_lease |= *lease != 0;
                self.add(writing(*prev_kv), key, &Bytes::new());
            }
            Request::RequestDeleteRange(delete) => {
                self.add(writing(delete.prev_kv), &delete.key, &delete.range_end)
            }
            Request::RequestTxn(TxnRequest {
                compare,
                success,
                failure,
            }) => {
                compare
                    .iter()
                    .for_each(|one| self.add(Type::Read, &one.key, &one.range_end));
                let requests = success
                    .iter()
                    .chain(failure)
                    .filter_map(|op| op.request.as_ref());
                requests.for_each(|request| self.add_request(request));
            }
        }
    }

    /// Leaves out what the user has, as far as that can be found out.
    pub(super) async fn hint(mut self, config: Config) -> String {
        if self.rights.len() > 1 || self.has_lease {
            let held = held(config).await.unwrap_or_default();
            self.rights
                .retain(|right| !held.iter().any(|permission| right.is_in(permission)));
        }
        self.rights.sort();
        self.rights.dedup();
        self.in_words()
    }

    fn in_words(&self) -> String {
        let mut named: Vec<String> = self
            .rights
            .iter()
            .take(NAMED_MAX)
            .map(Right::in_words)
            .collect();
        named.extend(
            (self.rights.len() > NAMED_MAX)
                .then(|| format!("{} more", self.rights.len() - NAMED_MAX)),
        );
        named.extend(
            self.has_lease
                .then(|| "write permission for all keys of the lease".to_owned()),
        );
        match self.rights.first() {
            Some(first) => format!(
                "this needs {}; as root: role grant-permission ROLE {}",
                list(&named),
                first.arguments()
            ),
            None if self.has_lease => format!(
                "this needs {}; `lease timetolive ID --keys` lists them",
                list(&named)
            ),
            None => "the user's permissions have just changed; try again".to_owned(),
        }
    }
}

/// The permissions of the user, who may read them. The name of a user with a certificate is not
/// known here.
async fn held(config: Config) -> Option<Vec<Permission>> {
    let name = config.credentials.as_ref()?.name.clone();
    let client = Client::new(config).ok()?;
    let mut held = Vec::new();
    for role in client
        .user_get(AuthUserGetRequest { name })
        .await
        .ok()?
        .roles
    {
        held.extend(
            client
                .role_get(AuthRoleGetRequest { role })
                .await
                .ok()?
                .perm,
        );
    }
    Some(held)
}

impl Right {
    fn is_in(&self, permission: &Permission) -> bool {
        let first = &permission.key[..];
        let end = &permission.range_end[..];
        let has_keys = match &self.range_end[..] {
            _ if self.key < first => false,
            _ if end == ZERO_KEY => true,
            [] => self.key == first || self.key < end,
            ZERO_KEY => false,
            own_end => own_end <= end,
        };
        has_keys && [self.access, Type::Readwrite].contains(&permission.perm_type())
    }

    fn access(&self) -> &'static str {
        match self.access {
            Type::Read => "read",
            Type::Write => "write",
            Type::Readwrite => "readwrite",
        }
    }

    fn in_words(&self) -> String {
        let key = text::quoted(&self.key);
        let keys = match &self.range_end[..] {
            [] => format!("the key {key}"),
            ZERO_KEY if self.key == ZERO_KEY => "all keys".to_owned(),
            ZERO_KEY => format!("all keys from {key} on"),
            end if end == prefix_end(&self.key) => format!("the prefix {key}"),
            end => format!("the keys from {key} up to {}", text::quoted(end)),
        };
        format!("{} permission for {keys}", self.access())
    }

    /// The arguments for `role grant-permission`.
    fn arguments(&self) -> String {
        let mut keys = key_arguments(&self.key, &self.range_end);
        // A hint is one line, and no shell word on one line ends with a newline.
        if keys.contains('\n') {
            keys = "KEYS".to_owned();
        }
        format!("{} {keys}", self.access())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs(key: &'static str, end: &'static str) -> Needs {
        Needs::of_keys(Type::Read, (key.into(), end.into()))
    }

    #[test]
    fn keys_are_named_as_people_give_them() {
        for (key, end, keys, arguments) in [
            ("a/b", "", r#"the key "a/b""#, "a/b"),
            ("a/", "a0", r#"the prefix "a/""#, "a/ --prefix"),
            ("\0", "\0", "all keys", "'' --prefix"),
            ("a", "\0", r#"all keys from "a" on"#, "a --from-key"),
            ("$(a)", "c", r#"the keys from "$(a)" up to "c""#, "'$(a)' c"),
            ("-a", "-b", r#"the prefix "-a""#, "--prefix -- -a"),
        ] {
            let expected = format!(
                "this needs read permission for {keys}; as root: role grant-permission ROLE read {arguments}"
            );
            assert_eq!(needs(key, end).in_words(), expected);
        }
    }

    #[test]
    fn a_permission_must_cover_the_keys_and_the_access() {
        let permission = |access: Type| Permission {
            perm_type: access.into(),
            key: "b".into(),
            range_end: "d".into(),
        };
        let covered = |access| {
            [
                ("b", ""),
                ("c", "d"),
                ("a", ""),
                ("d", ""),
                ("c", "e"),
                ("c", "\0"),
            ]
            .map(|(key, end)| needs(key, end).rights[0].is_in(&permission(access)))
        };
        assert_eq!(
            covered(Type::Readwrite),
            [true, true, false, false, false, false]
        );
        assert_eq!(covered(Type::Write), [false; 6]);
    }
}
