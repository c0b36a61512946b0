//! Who wrote a revision, and when.
//!
//! The node that receives a request logs its time and the client's address with the command, see
//! [`Command::sent`]. An author depends on nothing but that entry and the state before it, so all
//! nodes agree on it. The [`State`] does not keep authors: like values, they stay on disk.
//!
//! `Command::As` wraps a command with its caller. `Command::by` adds that wrapper, `bare` removes
//! it, and `split` returns both parts.

use std::collections::BTreeMap;

use bincode::Options;
use compact_str::CompactString;
use serde::{Deserialize, Serialize};

use crate::author_name::{NAME_BYTES_MAX, truncate_name};
use crate::{
    Caller, Command, NESTING_MAX, Op, Outcome, Response, State, Txn, nesting::decode_limited,
};

/// The maximum size of encoded authors.
const ENCODED_BYTES_MAX: u64 = 64 << 20;

/// Who wrote a revision. Every node creates one for every write, so the strings are
/// `CompactString`s, which do not allocate for names of a usual length.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Author {
    /// A client.
    Client {
        /// The user name; empty if the client has not authenticated.
        user: CompactString,
        /// The client's address, as given to [`Command::sent`].
        address: CompactString,
    },
    /// The expiry of a lease, which deleted its keys.
    Expiry {
        /// The ID of the lease.
        lease: i64,
    },
    /// A node acting on its own, for example to remove a disconnected client from a lock's queue.
    Node,
}

/// When and from where a command was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin<'a> {
    /// Milliseconds since 1970.
    pub unix_ms: u64,
    /// As given to [`Command::sent`].
    pub address: &'a str,
}

/// The time and author of a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorship {
    /// The revision.
    pub revision: i64,
    /// When its request arrived, in milliseconds since 1970. Concurrent requests can get their
    /// revisions in another order.
    pub unix_ms: u64,
    /// Who sent it.
    pub author: Author,
}

/// The encoding of authorships. Each distinct author is stored once.
#[derive(Serialize, Deserialize)]
struct EncodedGroup<A> {
    authors: Vec<A>,
    /// For each revision: the differences of its number and of its time from those of the previous
    /// revision, and the index of its author in `authors`.
    steps: Vec<(i64, i64, usize)>,
}

fn bincode_options() -> impl Options {
    bincode::DefaultOptions::new()
        .with_limit(ENCODED_BYTES_MAX)
        .reject_trailing_bytes()
}

impl Authorship {
    /// Stores and backups keep authorships in groups of this many revisions.
    pub const GROUP_REVISIONS: i64 = 256;

    /// Encodes up to a group of authorships, in about four bytes each if their authors repeat.
    pub fn encode(authorships: &[Authorship]) -> Vec<u8> {
        let mut authors = Vec::new();
        let mut author_indexes = BTreeMap::new();
        let mut previous_revision = 0;
        let mut previous_ms = 0;
        let mut deltas = Vec::with_capacity(authorships.len());

        for authorship in authorships {
            let author_index = *author_indexes.entry(&authorship.author).or_insert_with(|| {
                authors.push(&authorship.author);
                authors.len() - 1
            });
            let elapsed_ms = authorship.unix_ms.wrapping_sub(previous_ms).cast_signed();
            deltas.push((
                authorship.revision - previous_revision,
                elapsed_ms,
                author_index,
            ));
            previous_revision = authorship.revision;
            previous_ms = authorship.unix_ms;
        }

        let encoded = bincode_options().serialize(&EncodedGroup {
            authors,
            steps: deltas,
        });
        encoded.expect("a group of authors is small")
    }

    /// Decodes the result of [`Authorship::encode`]. `None` if it is invalid, or the revisions are
    /// not in order.
    pub fn decode(bytes: &[u8]) -> Option<Vec<Authorship>> {
        let EncodedGroup::<Author> {
            authors,
            steps: deltas,
        } = decode_limited(bytes, ENCODED_BYTES_MAX).ok()?;
        let names_fit = authors.iter().all(|author| match author {
            Author::Client { user, address } => user.len().max(address.len()) <= NAME_BYTES_MAX,
            Author::Expiry { .. } | Author::Node => true,
        });
        if deltas.len() > Authorship::GROUP_REVISIONS as usize || !names_fit {
            return None;
        }

        let mut revision = 0_i64;
        let mut unix_ms = 0_u64;
        let mut authorships = Vec::new();
        for (revision_delta, elapsed_ms, author_index) in deltas {
            if revision_delta <= 0 {
                return None;
            }
            revision = revision.checked_add(revision_delta)?;
            unix_ms = unix_ms.wrapping_add_signed(elapsed_ms);
            authorships.push(Authorship {
                revision,
                unix_ms,
                author: authors.get(author_index)?.clone(),
            });
        }
        Some(authorships)
    }

    /// The number of the group that its revision belongs to.
    pub fn group(&self) -> i64 {
        self.revision / Authorship::GROUP_REVISIONS
    }
}

impl Command {
    /// Attaches the caller, like [`Command::by`]. A command that can change keys, leases or users
    /// also gets its [`Origin`]: the time and the address of its request.
    ///
    /// The time and address are encoded as a second `Command::As` inside the first, with the
    /// address as the user name and the time as the auth revision. Releases that do not record
    /// authors ignore an inner caller, so a cluster can be upgraded, and rolled back, with such
    /// entries in its log.
    pub fn sent(self, caller: Caller, unix_ms: u64, address: String) -> Command {
        let can_have_origin = match &self {
            Command::Put(_) | Command::DeleteRange(_) | Command::Auth(_) => true,
            Command::LeaseGrant(_) | Command::LeaseRevoke(_) => true,
            // Without IDs, it only advances the cluster clock.
            Command::LeaseExpire(expire) => !expire.ids.is_empty(),
            // The caller and the origin each add a level of nesting. A transaction that arrives
            // over gRPC or JSON is never so deep that these two levels exceed the limit.
            Command::Txn(txn) => nesting_depth(txn) + 2 <= NESTING_MAX,
            _ => false,
        };
        if !can_have_origin {
            return self.by(caller);
        }

        let inner = Command::As {
            caller: Caller::User {
                name: address,
                revision: unix_ms,
            },
            command: Box::new(self),
        };
        Command::As {
            caller,
            command: Box::new(inner),
        }
    }

    /// The time and the address that [`Command::sent`] has added.
    pub fn origin(&self) -> Option<Origin<'_>> {
        let Command::As { command, .. } = self else {
            return None;
        };
        match &**command {
            Command::As {
                caller: Caller::User { name, revision },
                ..
            } => Some(Origin {
                unix_ms: *revision,
                address: name,
            }),
            _ => None,
        }
    }

    /// Replaces the time that [`Command::sent`] has added, if any.
    pub fn set_time(&mut self, unix_ms: u64) {
        if let Command::As { command, .. } = self
            && let Command::As {
                caller:
                    Caller::User {
                        revision: origin_ms,
                        ..
                    },
                ..
            } = &mut **command
        {
            *origin_ms = unix_ms;
        }
    }
}

/// The levels of transactions inside this one.
fn nesting_depth(txn: &Txn) -> usize {
    let depths = txn.success.iter().chain(&txn.failure).map(|op| match op {
        Op::Txn(inner) => 1 + nesting_depth(inner),
        _ => 0,
    });
    depths.max().unwrap_or(0)
}

/// Data that is captured before a command is applied, to determine the authors of its revisions
/// afterwards.
#[derive(Debug)]
pub struct Attribution<'a> {
    command: &'a Command,
    revision_before: i64,
    /// The expiring leases that have keys, in order. A lease without keys expires without a
    /// revision.
    expiring_leases: Vec<i64>,
}

impl State {
    /// Captures what is needed to determine the authors of the command's revisions. Call this right
    /// before [`State::apply`], and [`Attribution::finish`] after it.
    pub fn attribute<'a>(&self, command: &'a Command) -> Attribution<'a> {
        let mut expiring_leases = match command.bare() {
            Command::LeaseExpire(expire) => expire.ids.clone(),
            _ => Vec::new(),
        };
        expiring_leases.retain(|id| self.lease_keys(*id).next().is_some());
        expiring_leases.sort_unstable();

        Attribution {
            command,
            revision_before: self.revision,
            expiring_leases,
        }
    }
}

impl Attribution<'_> {
    /// Appends the authors of the revisions that the command has written.
    pub fn finish(self, origin: Origin<'_>, outcome: &Outcome, out: &mut Vec<Authorship>) {
        let Origin { unix_ms, address } = origin;
        let mut revisions = self.revision_before + 1..=outcome.revision;

        // Each expired lease with keys has a revision of its own.
        if let Ok(Response::LeaseExpire { expired }) = &outcome.result {
            let with_keys = expired
                .iter()
                .filter(|id| self.expiring_leases.binary_search(id).is_ok());
            for (revision, &lease) in revisions.zip(with_keys) {
                out.push(Authorship {
                    revision,
                    unix_ms,
                    author: Author::Expiry { lease },
                });
            }
            return;
        }

        // Any other command with an origin writes at most one revision.
        let Some(revision) = revisions.next() else {
            return;
        };
        let client_author = |user: &str| Author::Client {
            user: truncate_name(user),
            address: truncate_name(address),
        };
        let (caller, _) = self.command.split();
        let author = match caller {
            Caller::Node => Author::Node,
            Caller::Anonymous => client_author(""),
            Caller::User { name, .. } => client_author(name),
        };
        out.push(Authorship {
            revision,
            unix_ms,
            author,
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Effects, KeyValue, LeaseExpire, LeaseGrant, Put, Revision, Values};

    const NO_LEASE: i64 = 0;

    /// A store whose values are never read.
    struct NoValues;

    impl Values for NoValues {
        type Error = Revision;

        fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
            Err(at)
        }
    }

    /// Applies the command, and returns the revision, time and author of each of its revisions.
    fn apply_and_attribute(state: &mut State, command: &Command) -> Vec<(i64, u64, Author)> {
        let attribution = state.attribute(command);
        let mut out = Vec::new();
        let outcome = state
            .apply(&NoValues, command, &mut Effects::default())
            .unwrap();
        if let Some(origin) = command.origin() {
            attribution.finish(origin, &outcome, &mut out);
        }

        out.into_iter()
            .map(|authorship| (authorship.revision, authorship.unix_ms, authorship.author))
            .collect()
    }

    fn put(key: &'static str, lease: i64) -> Command {
        Command::Put(Put {
            key: key.into(),
            lease,
            ..Put::default()
        })
    }

    fn client(user: &str) -> Author {
        Author::Client {
            user: user.into(),
            address: "10.0.0.1".into(),
        }
    }

    #[test]
    fn only_a_write_with_an_origin_has_an_author() {
        let mut state = State::new();
        let sent_ms = 7;
        let mut send = |command: Command, caller| {
            apply_and_attribute(
                &mut state,
                &command.sent(caller, sent_ms, "10.0.0.1".into()),
            )
        };
        let user = |name: String| Caller::User { name, revision: 1 };

        assert_eq!(
            send(put("a", NO_LEASE), Caller::Anonymous),
            [(2, sent_ms, client(""))]
        );
        assert_eq!(
            send(put("a", NO_LEASE), user("ada".into())),
            [(3, sent_ms, client("ada"))]
        );
        assert_eq!(
            send(put("a", NO_LEASE), Caller::Node),
            [(4, sent_ms, Author::Node)]
        );

        // Each `€` takes three bytes, so 85 of them fit into `NAME_BYTES_MAX`.
        let long_name = send(put("a", NO_LEASE), user("€".repeat(100)));
        assert_eq!(long_name, [(5, sent_ms, client(&"€".repeat(85)))]);

        // A rejected put and an empty transaction write no revision.
        assert_eq!(send(put("no such lease", 9), Caller::Anonymous), []);
        assert_eq!(send(Command::Txn(Txn::default()), Caller::Anonymous), []);
        // This command has a caller, but no origin.
        assert_eq!(
            apply_and_attribute(&mut state, &put("a", NO_LEASE).by(user("ada".into()))),
            []
        );
    }

    #[test]
    fn each_expired_lease_with_keys_is_the_author_of_its_revision() {
        let mut state = State::new();
        for (id, ttl_s) in [(1, 5), (2, 5), (3, 500), (4, 5)] {
            let grant = LeaseGrant {
                id,
                ttl_s,
                now_ms: 0,
            };
            apply_and_attribute(&mut state, &Command::LeaseGrant(grant));
        }
        for (key, lease) in [("a", 1), ("c", 3), ("d", 4)] {
            apply_and_attribute(&mut state, &put(key, lease));
        }

        // Lease 2 has no keys and lease 3 is not due, so only 4 and 1 write a revision.
        let sent_ms = 9;
        let expire = Command::LeaseExpire(LeaseExpire {
            ids: vec![4, 3, 2, 1, 4],
            now_ms: 6_000,
        });
        assert_eq!(
            apply_and_attribute(
                &mut state,
                &expire.sent(Caller::Node, sent_ms, String::new())
            ),
            [
                (5, sent_ms, Author::Expiry { lease: 4 }),
                (6, sent_ms, Author::Expiry { lease: 1 })
            ]
        );
    }

    #[test]
    fn origin_is_not_mistaken_for_the_caller() {
        let mut command = put("a", NO_LEASE).sent(Caller::Anonymous, 7, "root".into());
        command.set_time(8);

        assert_eq!(
            command.origin(),
            Some(Origin {
                unix_ms: 8,
                address: "root"
            })
        );
        assert_eq!(command.split(), (&Caller::Anonymous, &put("a", NO_LEASE)));
    }

    #[test]
    fn the_encoding_does_not_change() {
        let authors = [
            client("ada"),
            Author::Expiry { lease: 5 },
            Author::Node,
            client("ada"),
        ];
        let authorships: Vec<Authorship> = authors
            .into_iter()
            .zip(0_u8..)
            .map(|(author, index)| Authorship {
                revision: 2 + i64::from(index),
                unix_ms: 100 - u64::from(index),
                author,
            })
            .collect();
        let bytes =
            b"\x03\x00\x03ada\x0810.0.0.1\x01\x0a\x02\x04\x04\xc8\x00\x02\x01\x01\x02\x01\x02\x02\x01\x00";

        assert_eq!(Authorship::encode(&authorships), bytes);
        assert_eq!(Authorship::decode(bytes), Some(authorships));
    }

    proptest! {
        #[test]
        fn authorships_round_trip(samples in prop::collection::vec((1..1000_i64, any::<u64>(), "[ab]{0,2}"), 0..256)) {
            let mut revision = 1;
            let authorships: Vec<Authorship> = samples
                .into_iter()
                .map(|(revision_delta, unix_ms, user)| {
                    revision += revision_delta;
                    Authorship { revision, unix_ms, author: client(&user) }
                })
                .collect();
            prop_assert_eq!(Authorship::decode(&Authorship::encode(&authorships)), Some(authorships));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = Authorship::decode(&bytes);
        }
    }
}
