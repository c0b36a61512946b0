//! Compares the encoding of every record with the bytes in `golden/`: whatever was ever written
//! must remain readable, and its encoding must not change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    fmt::Write as _,
};

use bytes::Bytes;
use kv_core::{
    Alarm, AlarmKind, AuthMetadata, Command, Copied, Effects, KeyValue, LeaseTerm, MetadataEntry,
    PasswordHash, Revision, Secret, Settings, Source, StandbyChange, State, User,
    internals::{Amendment, LargeRevision, Lineage, LogCommand},
};
use kv_wal::Position;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Record, decode, decode_command, encode, encode_command,
    entry::{from_wal, to_wal},
    samples::{self, Named, every},
};
use crate::{
    cluster::{
        bootstrap::agree::BootstrapStatus,
        control::{ChangeAnswer, ChangeRequest, Hello, MemberAnswer, MemberRequest, Speaks},
        membership::rules::{Change, Changed, Refusal},
        status::MemberInfo,
    },
    data_dir::{
        identity::Identity,
        last_start::{Advertised, LastStart},
    },
    format::types::{Ballot, ClusterConfig, RaftPoint},
};

/// A file with lines `NAME = ENCODED`, which are compared with samples.
struct Golden {
    file: &'static str,
    kept: BTreeMap<String, String>,
    missing: String,
}

impl Golden {
    fn new(file: &'static str, text: &str) -> Golden {
        let mut kept = BTreeMap::new();
        for line in text
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let (name, written) = line.split_once(" = ").expect("NAME = ENCODED");
            let before = kept.insert(name.to_owned(), written.to_owned());
            assert_eq!(before, None, "{file}: duplicate {name}");
        }
        let missing = String::new();
        Golden {
            file,
            kept,
            missing,
        }
    }

    /// The line with this name must decode to `value`, and `value` must encode to that line.
    fn check<T: Debug>(
        &mut self,
        name: &str,
        value: &T,
        write: impl Fn(&T) -> String,
        read: impl Fn(&str) -> Result<T, String>,
    ) {
        let file = self.file;
        let written = write(value);
        let Some(kept) = self.kept.remove(name) else {
            let _ = writeln!(self.missing, "{name} = {written}");
            return;
        };
        let rule = format!(
            "{name}: differs from golden/{file}. Logs, stores and nodes of other releases use that encoding: do not \
             change the line, but add a new version for the new encoding (ARCHITECTURE.md, \"Formats and \
             compatibility\")"
        );
        let again = read(&kept).unwrap_or_else(|error| panic!("{rule}\n{error}"));
        assert_eq!(format!("{again:?}"), format!("{value:?}"), "{rule}");
        assert_eq!(write(&again), kept, "{rule}");
        assert_eq!(written, kept, "{rule}");
    }

    fn frame<T: Debug + Record>(&mut self, name: &str, value: &T) {
        let write = |value: &T| hex(&encode(value).unwrap());
        self.check(name, value, write, |kept| {
            decode(&unhex(kept)).map_err(|error| error.to_string())
        });
    }

    fn frames<T: Debug + Record>(&mut self, name: &str, values: impl IntoIterator<Item = T>) {
        for (number, value) in (1..).zip(values) {
            self.frame(&format!("{name} {number}"), &value);
        }
    }

    fn json<T: Debug + Serialize + DeserializeOwned>(&mut self, name: &str, value: &T) {
        let write = |value: &T| serde_json::to_string(value).unwrap();
        self.check(name, value, write, |kept| {
            serde_json::from_str(kept).map_err(|error| error.to_string())
        });
    }

    fn finish(self) {
        let Golden {
            file,
            kept,
            missing,
        } = self;
        assert!(
            missing.is_empty(),
            "golden/{file} lacks these lines; add them only if the samples are new:\n{missing}"
        );
        assert!(
            kept.is_empty(),
            "golden/{file} has lines without a sample, but they must remain readable: {:?}",
            kept.keys()
        );
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u32> = text
        .chars()
        .map(|digit| digit.to_digit(16).unwrap())
        .collect();
    digits
        .chunks(2)
        .map(|pair| (pair[0] << 4 | pair[1]) as u8)
        .collect()
}

#[test]
fn commands() {
    let mut golden = Golden::new("command.txt", include_str!("golden/command.txt"));
    for (name, command) in samples::commands() {
        golden.frame(&name, &command);
    }
    golden.finish();
}

#[test]
fn results_of_commands() {
    let mut golden = Golden::new("attempt.txt", include_str!("golden/attempt.txt"));
    for (name, attempt) in samples::attempts() {
        golden.frame(&name, &attempt);
    }
    golden.finish();
}

/// Metadata, in the encoding of the store.
fn metadata_samples() -> Named<MetadataEntry> {
    let name = || "alice".to_owned();
    let auth = every!(AuthMetadata { Settings, User, Role } [
        AuthMetadata::Settings(Settings { revision: 5, secret: Some(Secret([7; 32])), valid_from: 3 }),
        AuthMetadata::User {
            name: name(),
            user: User {
                password: Some(PasswordHash("$argon2id$".to_owned())),
                no_password: true,
                roles: BTreeSet::from(["reader".to_owned(), "writer".to_owned()]),
                credentials_revision: 4,
            },
        },
        AuthMetadata::Role { name: name(), permissions: samples::permissions() },
    ]);
    let term = LeaseTerm {
        ttl_s: 60,
        expires_at_ms: 61_000,
    };
    let alarm = Alarm {
        member_id: 3,
        kind: AlarmKind::Corrupt,
        by_itself: true,
    };
    let metadata = [
        MetadataEntry::Clock { ms: 1 << 40 },
        MetadataEntry::Lease { id: -7, term },
        MetadataEntry::Alarm(alarm),
        MetadataEntry::Source(samples::SOURCE),
    ];
    every!(MetadataEntry { Clock, Lease, Auth, Alarm, Source } metadata.into_iter().chain(samples::values(auth).into_iter().map(MetadataEntry::Auth)))
}

#[test]
fn metadata() {
    let mut golden = Golden::new("metadata.txt", include_str!("golden/metadata.txt"));
    for (name, entry) in metadata_samples() {
        let key = entry.key().to_bytes();
        let read = |kept: &str| {
            MetadataEntry::from_bytes(&key, &unhex(kept)).map_err(|error| error.to_string())
        };
        golden.check(&name, &entry, |entry| hex(&entry.to_bytes()), read);
        golden.check(
            &format!("{name} key"),
            &key,
            |key| hex(key),
            |kept| Ok(unhex(kept).into()),
        );
    }
    golden.finish();
}

#[test]
fn log_and_store() {
    let mut golden = Golden::new("disk.txt", include_str!("golden/disk.txt"));
    golden.frames("Vote", samples::votes());
    golden.frame("RaftPoint", &samples::point(samples::membership()));
    golden.frame(
        "RaftPoint later",
        &samples::point(samples::later_membership()),
    );
    golden.frame("Membership later", &samples::later_membership());
    golden.frame("SnapshotHeader", &samples::header());
    for entry in samples::entries(samples::membership()) {
        let index = entry.log_id.index;
        let write = |entry: &_| hex(&to_wal(entry).unwrap().payload);
        let read = |kept: &str| {
            from_wal(kv_wal::Entry {
                position: Position::new(3, index),
                payload: Bytes::from(unhex(kept)),
            })
            .map_err(|error| error.to_string())
        };
        golden.check(&format!("Entry {index}"), &entry, write, read);
    }
    golden.finish();
}

#[test]
fn raft_messages() {
    let mut golden = Golden::new("peer.txt", include_str!("golden/peer.txt"));
    golden.frames("AppendEntriesRequest", samples::appends());
    golden.frames("StreamAppendResult", samples::append_answers());
    golden.frames("VoteRequest", samples::vote_requests());
    golden.frames("VoteResponse", samples::vote_answers());
    golden.frame("TransferLeaderRequest", &samples::transfer());
    golden.frames("TransferLeaderResponse", samples::transfer_answers());
    golden.frame("Snapshot", &samples::snapshot_begin(samples::membership()));
    golden.frame(
        "Snapshot later",
        &samples::snapshot_begin(samples::later_membership()),
    );
    golden.frame("SnapshotResponse", &samples::snapshot_answer());
    golden.finish();
}

/// The identity of a node, and the control calls between nodes.
#[test]
fn json() {
    let mut golden = Golden::new("json.txt", include_str!("golden/json.txt"));
    let member = samples::membership().get_node(&2).unwrap().clone();
    let members = BTreeMap::from([(1, samples::member()), (2, member.clone())]);
    let ballot = Ballot {
        author: 1,
        cluster_id: 7,
        founders: members.clone(),
    };
    let mut identity = Identity::new(2);
    golden.json("Identity new", &identity);
    identity.hold(ballot.clone());
    identity.cluster_id = Some(7);
    identity.members = members.clone();
    identity.log_created = true;
    identity.claim = 9;
    identity.restored = Some("hash".to_owned());
    golden.json("Identity", &identity);
    identity.leaving = true;
    golden.json("Identity leaving", &identity);
    let advertised = |port: u16| Advertised {
        urls: vec![format!("http://a:{port}")],
        listen: vec![format!("http://0.0.0.0:{port}")],
        is_derived: port == 2379,
        stale: vec![format!("http://b:{port}")],
    };
    identity.last_start = Some(LastStart {
        name: "n1".to_owned(),
        is_unnamed: true,
        zone: "z2".to_owned(),
        client: advertised(2379),
        peer: advertised(2380),
    });
    golden.json("Identity with its last start", &identity);
    golden.json(
        "Member updated",
        &member.clone().updated(vec!["http://b:2380".to_owned()]),
    );
    golden.json("Ballot", &ballot);
    let seen = BootstrapStatus {
        node_id: 2,
        member: member.clone(),
        cluster_id: Some(7),
        ballot: Some(ballot),
        floor: Some(1),
    };
    let speaks = Speaks {
        protocol: 1,
        protocol_min: 1,
    };
    let hello = Hello {
        predecessors: Vec::new(),
        speaks,
        instance: 5,
        seen,
        restored: None,
        members,
    };
    golden.json("Hello", &hello);
    let request = MemberRequest {
        speaks,
        cluster_id: 7,
        node_id: 2,
        member: member.clone(),
        join: true,
        receives_heartbeats: false,
    };
    golden.json("MemberRequest", &request);
    let answers = every!(MemberAnswer { Done, Leader, OtherCluster, Refused, Removed } [
        MemberAnswer::Done,
        MemberAnswer::Leader(Some(member)),
        MemberAnswer::OtherCluster(8),
        MemberAnswer::Refused("why".to_owned()),
        MemberAnswer::Removed,
    ]);
    for (name, answer) in answers {
        golden.json(&name, &answer);
    }
    golden.finish();
}

/// Membership changes requested by clients, and the leader's responses.
#[test]
fn json_of_changes() {
    let mut golden = Golden::new("change.txt", include_str!("golden/change.txt"));
    let peer_urls = || vec!["http://a:2380".to_owned()];
    let changes = every!(Change { Add, Remove, Update, Promote, Leave } [
        Change::Add { peer_urls: peer_urls(), is_learner: true },
        Change::Remove { id: 3 },
        Change::Update { id: 3, peer_urls: peer_urls() },
        Change::Promote { id: 3 },
        Change::Leave { id: 3 },
    ]);
    for (name, change) in changes {
        let request = ChangeRequest {
            cluster_id: 7,
            change,
        };
        golden.json(&name, &request);
    }
    let refusals = every!(Refusal {
        PeerUrlsExist, BadUrls, IdExists, NotFound, NotLearner, LearnerNotReady, TooManyLearners, NotEnoughStarted,
        Unhealthy, TooFewVoters,
    } [
        Refusal::PeerUrlsExist,
        Refusal::BadUrls,
        Refusal::IdExists,
        Refusal::NotFound,
        Refusal::NotLearner,
        Refusal::LearnerNotReady,
        Refusal::TooManyLearners,
        Refusal::NotEnoughStarted,
        Refusal::Unhealthy,
        Refusal::TooFewVoters,
    ]);
    let changed = Changed {
        id: 3,
        members: vec![MemberInfo {
            id: 3,
            name: "n1".to_owned(),
            peer_urls: peer_urls(),
            client_urls: Vec::new(),
            is_learner: true,
        }],
    };
    let answers = [
        ChangeAnswer::Done(changed),
        ChangeAnswer::NotLeader,
        ChangeAnswer::Unknown,
    ];
    let refused = refusals
        .into_iter()
        .map(|(_, refusal)| ChangeAnswer::Refused(refusal));
    for (name, answer) in every!(ChangeAnswer { Done, Refused, NotLeader, Unknown } answers.into_iter().chain(refused))
    {
        golden.json(&name, &answer);
    }
    golden.finish();
}

#[test]
fn cluster_configs_and_large_copies() {
    let mut golden = Golden::new("charter.txt", include_str!("golden/charter.txt"));
    let parent = Lineage::new(3, 1);
    let cluster_config = ClusterConfig {
        serial: 4,
        incarnation: u64::MAX,
        history: Some(Lineage::new(5, 90).forked_from(Some(&parent), 80, true)),
        archive: Some("s3://bucket/path".to_owned()),
        is_encrypted: true,
        has_stopped_encrypting: false,
        has_followed: true,
        fallback: Some(80),
        is_forcing: true,
        ..ClusterConfig::default()
    };
    golden.json("Charter", &cluster_config);
    let cluster_config = Bytes::from_static(br#"{"serial":1}"#);
    for (name, membership) in [
        ("RaftPoint", samples::membership()),
        ("RaftPoint later", samples::later_membership()),
    ] {
        golden.frame(
            name,
            &RaftPoint {
                cluster_config: cluster_config.clone(),
                ..samples::point(membership)
            },
        );
    }
    let mut state = State::new();
    let at = |main, sub| Revision { main, sub };
    let put = |key: &'static str| KeyValue {
        key: key.into(),
        value: "v".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 0,
    };
    let records = ["a", "b", "c"]
        .into_iter()
        .zip(0..)
        .map(|(key, sub)| (at(2, sub), kv_core::Record::Put(put(key))))
        .collect();
    let source = Source {
        cluster_id: 1,
        backup_revision: 0,
        cutover: 0,
    };
    for change in [
        StandbyChange::Begin(source),
        StandbyChange::Copy(Copied {
            records,
            ..Copied::default()
        }),
    ] {
        state
            .apply(
                &NoValues,
                &Command::Standby(change),
                &mut Effects::default(),
            )
            .unwrap();
    }
    let deletions: Vec<_> = ["a", "c", "d"]
        .into_iter()
        .zip(0..)
        .map(|(key, sub)| (at(3, sub), kv_core::Record::Delete { key: key.into() }))
        .collect();
    let command = Some(Command::Standby(StandbyChange::Promote {
        id: 1,
        revision: 2,
    }));
    for (name, logged) in [
        (
            "Amend",
            LogCommand::Amend(Amendment {
                expected: Bytes::new(),
                cluster_config,
                command,
            }),
        ),
        (
            "CopyLarge",
            LogCommand::CopyLarge {
                revision: LargeRevision::pack(&state, &deletions),
                authors: Vec::new(),
            },
        ),
    ] {
        let read = |kept: &str| {
            decode_command(Box::leak(Box::new(unhex(kept).into())))
                .map_err(|error| error.to_string())
        };
        golden.check(
            name,
            &logged,
            |logged| hex(&encode_command(logged).unwrap()),
            read,
        );
    }
    golden.finish();
}

struct NoValues;

impl kv_core::Values for NoValues {
    type Error = Revision;

    fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
        Err(at)
    }
}
