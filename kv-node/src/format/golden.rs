//! Compares the encoding of every record with the bytes in `golden/`: whatever was ever written
//! must remain readable, and its encoding must not change.
//!
//! `every_variant!(Enum { variants } samples)` names samples after their variants, and fails if a
//! variant has none. Samples named "later" have a field that only a later release knows.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    fmt::Write as _,
};

use bytes::Bytes;
use kv_core::{
    Alarm, AlarmKind, Amendment, AuthMetadata, Command, Copied, Effects, KeyValue, LargeRevision,
    LeaseExpire, LeaseTerm, Lineage, LogCommand, MetadataEntry, PasswordHash, Revision, Secret,
    Settings, Source, StandbyChange, State, User,
};
use kv_wal::Position;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Record, decode, decode_command, encode, encode_command,
    entry::{from_wal, to_wal},
    samples::{self, NamedSamples, every_variant},
};
use crate::{
    cluster::{
        bootstrap::agree::BootstrapStatus,
        control::{
            ChangeRequest, ChangeResponse, HelloResponse, MemberRequest, MemberResponse,
            ProtocolRange,
        },
        membership::rules::{Change, Changed, Refusal},
        status::MemberInfo,
    },
    data_dir::{
        identity::Identity,
        last_start::{AdvertisedUrls, LastStart},
    },
    format::types::{Ballot, ClusterConfig, RaftPoint},
};

/// A file with lines `NAME = ENCODED`, which are compared with samples.
struct GoldenFile {
    file: &'static str,
    unchecked_lines: BTreeMap<String, String>,
    missing_lines: String,
}

impl GoldenFile {
    fn new(file: &'static str, text: &str) -> GoldenFile {
        let mut unchecked_lines = BTreeMap::new();
        for line in text
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let (name, encoded) = line.split_once(" = ").expect("NAME = ENCODED");
            let previous = unchecked_lines.insert(name.to_owned(), encoded.to_owned());
            assert_eq!(previous, None, "{file}: duplicate {name}");
        }

        let missing_lines = String::new();
        GoldenFile {
            file,
            unchecked_lines,
            missing_lines,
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
        let encoded = write(value);
        let Some(expected) = self.unchecked_lines.remove(name) else {
            let _ = writeln!(self.missing_lines, "{name} = {encoded}");
            return;
        };

        let advice = format!(
            "{name}: differs from golden/{file}. Logs, stores and nodes of other releases use that encoding: do not \
             change the line, but add a new version for the new encoding (ARCHITECTURE.md, \"Formats and \
             compatibility\")"
        );
        let decoded = read(&expected).unwrap_or_else(|error| panic!("{advice}\n{error}"));
        assert_eq!(format!("{decoded:?}"), format!("{value:?}"), "{advice}");
        assert_eq!(write(&decoded), expected, "{advice}");
        assert_eq!(encoded, expected, "{advice}");
    }

    fn check_frame<T: Debug + Record>(&mut self, name: &str, value: &T) {
        let write = |value: &T| hex(&encode(value).unwrap());
        self.check(name, value, write, |expected| {
            decode(&unhex(expected)).map_err(|error| error.to_string())
        });
    }

    fn check_frames<T: Debug + Record>(&mut self, name: &str, values: impl IntoIterator<Item = T>) {
        for (number, value) in (1..).zip(values) {
            self.check_frame(&format!("{name} {number}"), &value);
        }
    }

    fn check_json<T: Debug + Serialize + DeserializeOwned>(&mut self, name: &str, value: &T) {
        let write = |value: &T| serde_json::to_string(value).unwrap();
        self.check(name, value, write, |expected| {
            serde_json::from_str(expected).map_err(|error| error.to_string())
        });
    }

    fn finish(self) {
        let GoldenFile {
            file,
            unchecked_lines,
            missing_lines,
        } = self;
        assert!(
            missing_lines.is_empty(),
            "golden/{file} lacks these lines; add them only if the samples are new:\n{missing_lines}"
        );
        assert!(
            unchecked_lines.is_empty(),
            "golden/{file} has lines without a sample, but they must remain readable: {:?}",
            unchecked_lines.keys()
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
fn commands_match_golden_file() {
    let mut golden = GoldenFile::new("command.txt", include_str!("golden/command.txt"));
    for (name, command) in samples::commands() {
        golden.check_frame(&name, &command);
    }
    golden.finish();
}

#[test]
fn command_results_match_golden_file() {
    let mut golden = GoldenFile::new("attempt.txt", include_str!("golden/attempt.txt"));
    // An attempt is the leader's response to a forwarded command.
    for (name, attempt) in samples::attempts() {
        golden.check_frame(&name, &attempt);
    }
    golden.finish();
}

/// Metadata, in the encoding of the store.
fn metadata_samples() -> NamedSamples<MetadataEntry> {
    let name = || "alice".to_owned();
    let auth = every_variant!(AuthMetadata { Settings, User, Role } [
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
        // Raised automatically, not by a client.
        by_itself: true,
    };
    let metadata = [
        MetadataEntry::Clock { ms: 1 << 40 },
        MetadataEntry::Lease { id: -7, term },
        MetadataEntry::Alarm(alarm),
        MetadataEntry::Source(samples::SOURCE),
    ];
    every_variant!(MetadataEntry { Clock, Lease, Auth, Alarm, Source } metadata.into_iter().chain(samples::without_names(auth).into_iter().map(MetadataEntry::Auth)))
}

#[test]
fn metadata_matches_golden_file() {
    let mut golden = GoldenFile::new("metadata.txt", include_str!("golden/metadata.txt"));
    for (name, entry) in metadata_samples() {
        let key = entry.key().to_bytes();
        let read = |expected: &str| {
            MetadataEntry::from_bytes(&key, &unhex(expected)).map_err(|error| error.to_string())
        };
        golden.check(&name, &entry, |entry| hex(&entry.to_bytes()), read);
        golden.check(
            &format!("{name} key"),
            &key,
            |key| hex(key),
            |expected| Ok(unhex(expected).into()),
        );
    }
    golden.finish();
}

#[test]
fn log_and_store_records_match_golden_file() {
    let mut golden = GoldenFile::new("disk.txt", include_str!("golden/disk.txt"));
    golden.check_frames("Vote", samples::votes());
    // A `RaftPoint` is the last applied entry with the membership at that point.
    golden.check_frame("RaftPoint", &samples::point(samples::membership()));
    golden.check_frame(
        "RaftPoint later",
        &samples::point(samples::membership_with_unknown_field()),
    );
    golden.check_frame(
        "Membership later",
        &samples::membership_with_unknown_field(),
    );
    golden.check_frame("SnapshotHeader", &samples::header());

    for entry in samples::entries(samples::membership()) {
        let index = entry.log_id.index;
        let write = |entry: &_| hex(&to_wal(entry).unwrap().payload);
        let read = |expected: &str| {
            from_wal(kv_wal::Entry {
                // The payload lacks the position, and all sample entries are in term 3.
                position: Position::new(3, index),
                payload: Bytes::from(unhex(expected)),
            })
            .map_err(|error| error.to_string())
        };
        golden.check(&format!("Entry {index}"), &entry, write, read);
    }
    golden.finish();
}

#[test]
fn raft_messages_match_golden_file() {
    let mut golden = GoldenFile::new("peer.txt", include_str!("golden/peer.txt"));
    golden.check_frames("AppendEntriesRequest", samples::append_requests());
    golden.check_frames("StreamAppendResult", samples::append_responses());
    golden.check_frames("VoteRequest", samples::vote_requests());
    golden.check_frames("VoteResponse", samples::vote_responses());
    golden.check_frame("TransferLeaderRequest", &samples::transfer_request());
    golden.check_frames("TransferLeaderResponse", samples::transfer_responses());
    golden.check_frame(
        "Snapshot",
        &samples::snapshot_preamble(samples::membership()),
    );
    golden.check_frame(
        "Snapshot later",
        &samples::snapshot_preamble(samples::membership_with_unknown_field()),
    );
    golden.check_frame("SnapshotResponse", &samples::snapshot_response());
    golden.finish();
}

/// The identity of a node, and the control calls between nodes.
#[test]
fn identity_and_control_json_matches_golden_file() {
    let mut golden = GoldenFile::new("json.txt", include_str!("golden/json.txt"));
    let member = samples::membership().get_node(&2).unwrap().clone();
    let members = BTreeMap::from([(1, samples::member()), (2, member.clone())]);
    // A proposal to bootstrap a cluster.
    let ballot = Ballot {
        author: 1,
        cluster_id: 7,
        founders: members.clone(),
    };

    let mut identity = Identity::new(2);
    golden.check_json("Identity new", &identity);
    identity.accept_ballot(ballot.clone());
    identity.cluster_id = Some(7);
    identity.members = members.clone();
    identity.log_created = true;
    // The random number with which the node claimed the member ID reserved for it.
    identity.claim = 9;
    identity.restored = Some("hash".to_owned());
    golden.check_json("Identity", &identity);
    identity.leaving = true;
    golden.check_json("Identity leaving", &identity);

    let advertised = |port: u16| AdvertisedUrls {
        urls: vec![format!("http://a:{port}")],
        listen: vec![format!("http://0.0.0.0:{port}")],
        is_derived: port == 2379,
        // URLs in a flag that is ignored, because it dates from before a restore.
        stale: vec![format!("http://b:{port}")],
    };
    identity.last_start = Some(LastStart {
        name: "n1".to_owned(),
        is_unnamed: true,
        zone: "z2".to_owned(),
        client: advertised(2379),
        peer: advertised(2380),
    });
    golden.check_json("Identity with its last start", &identity);

    golden.check_json(
        "Member updated",
        &member
            .clone()
            .with_updated_peer_urls(vec!["http://b:2380".to_owned()]),
    );
    golden.check_json("Ballot", &ballot);

    let bootstrap_status = BootstrapStatus {
        node_id: 2,
        member: member.clone(),
        cluster_id: Some(7),
        ballot: Some(ballot),
        // The lowest author of any ballot that the node has agreed to.
        floor: Some(1),
    };
    let protocols = ProtocolRange {
        protocol: 1,
        protocol_min: 1,
    };
    let hello = HelloResponse {
        predecessors: Vec::new(),
        speaks: protocols,
        // A random number that identifies the node's process.
        instance: 5,
        seen: bootstrap_status,
        restored: None,
        members,
    };
    golden.check_json("Hello", &hello);

    let request = MemberRequest {
        speaks: protocols,
        cluster_id: 7,
        node_id: 2,
        member: member.clone(),
        join: true,
        receives_heartbeats: false,
    };
    golden.check_json("MemberRequest", &request);

    // The golden files name samples after their type, so they need its released name.
    type MemberAnswer = MemberResponse;
    let responses = every_variant!(MemberAnswer { Done, Leader, OtherCluster, Refused, Removed } [
        MemberResponse::Done,
        MemberResponse::Leader(Some(member)),
        MemberResponse::OtherCluster(8),
        MemberResponse::Refused("why".to_owned()),
        MemberResponse::Removed,
    ]);
    for (name, response) in responses {
        golden.check_json(&name, &response);
    }
    golden.finish();
}

/// Membership changes requested by clients, and the leader's responses.
#[test]
fn membership_change_json_matches_golden_file() {
    let mut golden = GoldenFile::new("change.txt", include_str!("golden/change.txt"));
    let peer_urls = || vec!["http://a:2380".to_owned()];
    let changes = every_variant!(Change { Add, Remove, Update, Promote, Leave } [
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
        golden.check_json(&name, &request);
    }

    let refusals = every_variant!(Refusal {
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
    let responses = [
        ChangeResponse::Done(changed),
        ChangeResponse::NotLeader,
        ChangeResponse::Unknown,
    ];
    let refused = refusals
        .into_iter()
        .map(|(_, refusal)| ChangeResponse::Refused(refusal));
    // The name of this type in the golden files.
    type ChangeAnswer = ChangeResponse;
    for (name, response) in every_variant!(ChangeAnswer { Done, Refused, NotLeader, Unknown } responses.into_iter().chain(refused))
    {
        golden.check_json(&name, &response);
    }
    golden.finish();
}

#[test]
fn cluster_configs_and_large_copies_match_golden_file() {
    let mut golden = GoldenFile::new("charter.txt", include_str!("golden/charter.txt"));
    // `Lineage::new` takes an ID and the revision at which the lineage begins.
    let parent = Lineage::new(3, 1);
    let fork_revision = 80;
    let is_forced = true;
    let cluster_config = ClusterConfig {
        serial: 4,
        // A random number that distinguishes clusters with the same ID and history.
        incarnation: u64::MAX,
        history: Some(Lineage::new(5, 90).forked_from(Some(&parent), fork_revision, is_forced)),
        archive: Some("s3://bucket/path".to_owned()),
        is_encrypted: true,
        has_stopped_encrypting: false,
        // The cluster has replicated another one with `--standby-of`.
        has_followed: true,
        // The revision that a standby had before it began to copy a full backup.
        fallback: Some(80),
        // The standby has begun a forced promotion.
        is_forcing: true,
        ..ClusterConfig::default()
    };
    // "Charter" is the name of `ClusterConfig` in the golden files.
    golden.check_json("Charter", &cluster_config);

    let cluster_config = Bytes::from_static(br#"{"serial":1}"#);
    for (name, membership) in [
        ("RaftPoint", samples::membership()),
        ("RaftPoint later", samples::membership_with_unknown_field()),
    ] {
        golden.check_frame(
            name,
            &RaftPoint {
                cluster_config: cluster_config.clone(),
                ..samples::point(membership)
            },
        );
    }

    let command = Some(Command::Standby(StandbyChange::Promote {
        id: 1,
        revision: 2,
    }));
    // `Amend` replaces the cluster configuration together with a command. `CopyLarge` replicates
    // one large revision to a standby cluster.
    for (name, log_command) in [
        (
            "Amend",
            LogCommand::Amend(Amendment {
                expected: Bytes::new(),
                cluster_config,
                command,
            }),
        ),
        (
            "WithQuotas",
            LogCommand::WithQuotas {
                command: quota_change_sample(),
                origin: None,
            },
        ),
        (
            "RevokeLeases",
            LogCommand::RevokeLeases {
                command: Command::LeaseExpire(LeaseExpire {
                    ids: vec![7, -1],
                    now_ms: 0,
                }),
                key_revision_max: Some(9),
            },
        ),
        (
            "EndingLeases",
            LogCommand::EndingLeases {
                command: Command::DeleteRange(kv_core::DeleteRange {
                    key: "k".into(),
                    ..kv_core::DeleteRange::default()
                }),
                origin: None,
                has_quotas: true,
            },
        ),
        (
            "DerivingLeases",
            LogCommand::DerivingLeases {
                command: Command::Put(kv_core::Put {
                    key: "k".into(),
                    lease: kv_core::ttl_request(60).unwrap(),
                    ..kv_core::Put::default()
                }),
                origin: None,
                has_quotas: false,
                clock_ms: Some(1000),
            },
        ),
        (
            "DerivingLeases without a clock",
            LogCommand::DerivingLeases {
                command: Command::DeleteRange(kv_core::DeleteRange {
                    key: "k".into(),
                    ..kv_core::DeleteRange::default()
                }),
                origin: None,
                has_quotas: true,
                clock_ms: None,
            },
        ),
        (
            "CopyLarge",
            LogCommand::CopyLarge {
                revision: large_revision_sample(),
                authors: Vec::new(),
            },
        ),
    ] {
        let read = |expected: &str| {
            // The command borrows from its frame, which must outlive this closure.
            decode_command(Box::leak(Box::new(unhex(expected).into())))
                .map_err(|error| error.to_string())
        };
        golden.check(
            name,
            &log_command,
            |log_command| hex(&encode_command(log_command).unwrap()),
            read,
        );
    }
    golden.finish();
}

fn quota_change_sample() -> Command {
    let quota = kv_core::Quota {
        prefix: "jobs/".into(),
        bytes_max: Some(100),
        keys_max: None,
    };
    kv_core::QuotaChange::Set(quota).to_command()
}

/// A revision that deletes two existing keys of a standby, and one unknown key.
fn large_revision_sample() -> LargeRevision {
    let records = ["a", "b", "c"]
        .into_iter()
        .zip(0..)
        .map(|(key, sub)| {
            let kv = KeyValue {
                key: key.into(),
                value: "v".into(),
                create_revision: 2,
                mod_revision: 2,
                version: 1,
                lease: 0,
            };
            (Revision { main: 2, sub }, kv_core::Record::Put(kv))
        })
        .collect();
    let source = Source {
        cluster_id: 1,
        backup_revision: 0,
        // No promotion is in progress.
        cutover: 0,
    };

    let mut state = State::new();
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
        .map(|(key, sub)| {
            (
                Revision { main: 3, sub },
                kv_core::Record::Delete { key: key.into() },
            )
        })
        .collect();
    LargeRevision::pack(&state, &deletions)
}

/// A store of values in which every lookup fails, for commands that read none.
struct NoValues;

impl kv_core::Values for NoValues {
    type Error = Revision;

    fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
        Err(at)
    }
}
