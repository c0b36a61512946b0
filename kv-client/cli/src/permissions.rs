//! Names the permission that a user lacks. The server's error cannot, because clients compare its
//! text with etcd's.

use bytes::Bytes;
use kv_client::{Client, Config, internals::ZERO_KEY, prefix_end};
use kv_process::words::join_with_and;
use kv_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthRoleGetRequest, AuthUserGetRequest, PutRequest, TxnRequest, request_op::Request,
    },
};

use super::{hint_command::key_arguments, scope::is_all_keys, text};

/// Number of permissions that a hint names.
const LISTED_PERMISSIONS_MAX: usize = 3;

/// Access to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyAccess {
    key: Bytes,
    range_end: Bytes,
    access: Type,
}

/// Everything that a request needs.
#[derive(Debug, Default)]
pub(super) struct RequiredPermissions {
    accesses: Vec<KeyAccess>,
    /// Whether a put attaches a lease, which requires write permission for all keys of the lease.
    has_lease: bool,
}

impl RequiredPermissions {
    pub(super) fn for_keys(access: Type, key: Bytes, range_end: Bytes) -> RequiredPermissions {
        let mut required = RequiredPermissions::default();
        required.add(access, &key, &range_end);
        required
    }

    /// For a lock or an election, whose participants each have a key under `name/`.
    pub(super) fn for_lock_or_election(name: &[u8], access: Type) -> RequiredPermissions {
        let prefix = Bytes::from([name, b"/"].concat());
        RequiredPermissions::for_keys(access, prefix.clone(), prefix_end(&prefix))
    }

    pub(super) fn for_request(request: &Request) -> RequiredPermissions {
        let mut required = RequiredPermissions::default();
        required.add_request(request);
        required
    }

    fn add(&mut self, access: Type, key: &Bytes, range_end: &Bytes) {
        self.accesses.push(KeyAccess {
            key: key.clone(),
            range_end: range_end.clone(),
            access,
        });
    }

    fn add_request(&mut self, request: &Request) {
        let write_access = |prev_kv| {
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
                self.add(write_access(*prev_kv), key, &Bytes::new());
            }
            Request::RequestDeleteRange(delete) => {
                self.add(write_access(delete.prev_kv), &delete.key, &delete.range_end)
            }
            Request::RequestTxn(TxnRequest {
                compare,
                success,
                failure,
            }) => {
                for comparison in compare {
                    self.add(Type::Read, &comparison.key, &comparison.range_end);
                }
                for op in success.iter().chain(failure) {
                    if let Some(request) = &op.request {
                        self.add_request(request);
                    }
                }
            }
        }
    }

    /// A hint that names the missing permissions. If the user's permissions can be fetched, those
    /// that the user already has are omitted.
    pub(super) async fn into_hint(mut self, config: Config) -> String {
        // If only one permission is required, that is the missing one.
        if self.accesses.len() > 1 || self.has_lease {
            let granted = fetch_user_permissions(config).await.unwrap_or_default();
            self.accesses.retain(|access| {
                !granted
                    .iter()
                    .any(|permission| access.is_covered_by(permission))
            });
        }

        self.accesses.sort();
        self.accesses.dedup();
        self.describe()
    }

    fn describe(&self) -> String {
        let mut descriptions: Vec<String> = self
            .accesses
            .iter()
            .take(LISTED_PERMISSIONS_MAX)
            .map(KeyAccess::describe)
            .collect();
        if self.accesses.len() > LISTED_PERMISSIONS_MAX {
            descriptions.push(format!(
                "{} more",
                self.accesses.len() - LISTED_PERMISSIONS_MAX
            ));
        }
        if self.has_lease {
            descriptions.push("write permission for all keys of the lease".to_owned());
        }

        match self.accesses.first() {
            Some(first) => format!(
                "this needs {}; as root: role grant-permission ROLE {}",
                join_with_and(&descriptions),
                first.grant_arguments()
            ),
            None if self.has_lease => format!(
                "this needs {}; `lease timetolive ID --keys` lists them",
                join_with_and(&descriptions)
            ),
            // The request was denied, but the user now has everything that it requires.
            None => "the user's permissions have just changed; try again".to_owned(),
        }
    }
}

/// The permissions of the configured user. Users may read their own. `None` if a request fails, or
/// if the name is not known here, as with a client certificate.
async fn fetch_user_permissions(config: Config) -> Option<Vec<Permission>> {
    let name = config.credentials.as_ref()?.name.clone();
    let client = Client::new(config).ok()?;
    let user = client.user_get(AuthUserGetRequest { name }).await.ok()?;

    let mut granted = Vec::new();
    for role in user.roles {
        let response = client.role_get(AuthRoleGetRequest { role }).await.ok()?;
        granted.extend(response.perm);
    }
    Some(granted)
}

impl KeyAccess {
    fn is_covered_by(&self, permission: &Permission) -> bool {
        let granted_start = &permission.key[..];
        let granted_end = &permission.range_end[..];
        // An empty range end selects a single key, and `ZERO_KEY` all keys from the first one on.
        let covers_keys = match &self.range_end[..] {
            _ if self.key < granted_start => false,
            _ if granted_end == ZERO_KEY => true,
            [] => self.key == granted_start || self.key < granted_end,
            ZERO_KEY => false,
            required_end => required_end <= granted_end,
        };

        covers_keys && [self.access, Type::Readwrite].contains(&permission.perm_type())
    }

    fn access_name(&self) -> &'static str {
        match self.access {
            Type::Read => "read",
            Type::Write => "write",
            Type::Readwrite => "readwrite",
        }
    }

    fn describe(&self) -> String {
        let key = text::quoted(&self.key);
        let keys = match &self.range_end[..] {
            [] => format!("the key {key}"),
            ZERO_KEY if self.key == ZERO_KEY => "all keys".to_owned(),
            ZERO_KEY => format!("all keys from {key} on"),
            end if end == prefix_end(&self.key) => format!("the prefix {key}"),
            end => format!("the keys from {key} up to {}", text::quoted(end)),
        };
        format!("{} permission for {keys}", self.access_name())
    }

    /// The arguments for `role grant-permission`.
    fn grant_arguments(&self) -> String {
        let mut keys = key_arguments(&self.key, &self.range_end);
        // A hint must be one line. A key that ends with a newline cannot be quoted on one line, so
        // it gets a placeholder.
        if keys.contains('\n') {
            keys = "KEYS".to_owned();
        }
        let confirmation = match &self.range_end[..] {
            end if is_all_keys(&self.key, end) => " --yes",
            [] | ZERO_KEY => "",
            end if end == prefix_end(&self.key) => "",
            _ => " --range",
        };
        format!("{}{confirmation} {keys}", self.access_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn require_read(key: &'static str, end: &'static str) -> RequiredPermissions {
        RequiredPermissions::for_keys(Type::Read, key.into(), end.into())
    }

    #[test]
    fn hint_describes_the_range_and_its_grant_arguments() {
        for (key, end, keys, arguments) in [
            ("a/b", "", r#"the key "a/b""#, "a/b"),
            ("a/", "a0", r#"the prefix "a/""#, "a/ --prefix"),
            ("\0", "\0", "all keys", "--yes '' --prefix"),
            ("a", "\0", r#"all keys from "a" on"#, "a --from-key"),
            (
                "$(a)",
                "c",
                r#"the keys from "$(a)" up to "c""#,
                "--range '$(a)' c",
            ),
            ("-a", "-b", r#"the prefix "-a""#, "--prefix -- -a"),
        ] {
            let expected = format!(
                "this needs read permission for {keys}; as root: role grant-permission ROLE read {arguments}"
            );
            assert_eq!(require_read(key, end).describe(), expected);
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
            .map(|(key, end)| require_read(key, end).accesses[0].is_covered_by(&permission(access)))
        };

        assert_eq!(
            covered(Type::Readwrite),
            [true, true, false, false, false, false]
        );
        assert_eq!(covered(Type::Write), [false; 6]);
    }
}
