//! Samples of every kind of value that leaves this process, for the golden files and as seeds for
//! the fuzzer.
//!
//! Neighbouring fields of the same type have different values, so that the bytes show their order.

use std::collections::BTreeMap;

use kv_core::{
    Alarm, AlarmChange, AlarmKind, AuthCommand, AuthError, Caller, Command, Compact, Compare,
    CompareResult, CompareTarget, Copied, DeleteRange, Error, KeyValue, LeaseExpire, LeaseGrant,
    LeaseRenew, LeaseRevoke, Op, Outcome, PasswordHash, Permission, PermissionKind,
    PermissionRange, Put, Range, RangeResult, Record, Response, Revision, Secret, SortOrder,
    SortTarget, Source, StandbyChange, StandbyError, Txn,
};
use kv_store::SnapshotHeader;
use openraft::{
    Membership,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use crate::format::{
    self,
    types::{
        Attempt, Entry, LogId, Member, MemberRole, Payload, Proposal, ProposeError, RaftPoint,
        SnapshotMeta, StoredMembership, TypeConfig, Vote,
    },
};

/// Values with their names.
pub(crate) type NamedSamples<T> = Vec<(String, T)>;

/// Names the samples of an enum by their variants, and makes sure that no variant is missing: an
/// unlisted variant does not compile, and one without a sample panics.
macro_rules! every_variant {
    ($enum_type:ident { $($variant:ident),+ $(,)? } $samples:expr) => {{
        let variant = |sample: &$enum_type| match sample {
            $($enum_type::$variant { .. } => stringify!($variant),)+
        };
        let mut named = NamedSamples::<$enum_type>::new();
        let mut seen = BTreeMap::<&str, usize>::new();
        for sample in $samples {
            let variant = variant(&sample);
            let count = seen.entry(variant).or_default();
            *count += 1;
            let number = if *count == 1 { String::new() } else { format!(" {count}") };
            named.push((format!("{}::{variant}{number}", stringify!($enum_type)), sample));
        }
        $(assert!(seen.contains_key(stringify!($variant)), "no sample of {}::{}", stringify!($enum_type), stringify!($variant));)+
        named
    }};
}
#[cfg(test)]
pub(crate) use every_variant;

pub(crate) fn without_names<T>(named: NamedSamples<T>) -> Vec<T> {
    named.into_iter().map(|(_, value)| value).collect()
}

/// Commands, as stored in the log and forwarded by followers.
pub(crate) fn commands() -> NamedSamples<Command> {
    let put = Put {
        key: "a".into(),
        value: "1".into(),
        lease: 7,
        prev_kv: true,
        ..Put::default()
    };
    let put_ignoring_value = Put {
        key: "a".into(),
        ignore_value: true,
        ..Put::default()
    };
    let delete = DeleteRange {
        key: "b".into(),
        range_end: "c".into(),
        prev_kv: true,
    };
    let txn = Txn {
        compare: compares(),
        success: without_names(
            every_variant!(Op { Range, Put, DeleteRange, Txn } ranges().into_iter().map(Op::Range).chain([
                Op::Put(put.clone()),
                Op::DeleteRange(delete.clone()),
                Op::Txn(Txn { failure: vec![Op::Put(put.clone())], ..Txn::default() }),
            ])),
        ),
        failure: vec![Op::DeleteRange(delete.clone())],
    };

    let alarms =
        every_variant!(AlarmKind { NoSpace, Corrupt } [AlarmKind::NoSpace, AlarmKind::Corrupt]);
    let alarm_commands = without_names(alarms).into_iter().map(|kind| {
        Command::Alarm(AlarmChange {
            alarm: Alarm {
                member_id: 3,
                kind,
                // Raised automatically, not by a client.
                by_itself: true,
            },
            raise: false,
        })
    });

    let callers = every_variant!(Caller { Node, Anonymous, User } [Caller::Node, Caller::Anonymous, Caller::User {
        name: "alice".into(),
        revision: 3,
    }]);
    // `As` wraps a command with its caller.
    let caller_commands = without_names(callers)
        .into_iter()
        .map(|caller| Command::As {
            caller,
            command: Box::new(Command::Put(put_ignoring_value.clone())),
        });

    let commands = [
        Command::Put(put),
        Command::DeleteRange(delete),
        Command::Txn(txn),
        Command::Compact(Compact { revision: 2 }),
        Command::LeaseGrant(LeaseGrant {
            id: -7,
            ttl_s: 60,
            now_ms: 5,
        }),
        Command::LeaseRevoke(LeaseRevoke { id: 7 }),
        Command::LeaseRenew(LeaseRenew {
            ids: vec![7, -1],
            now_ms: 1 << 40,
        }),
        Command::LeaseExpire(LeaseExpire {
            ids: vec![7],
            now_ms: 70_000,
        }),
    ];

    let commands = commands
        .into_iter()
        .chain(caller_commands)
        .chain(alarm_commands)
        .chain(auth_commands().into_iter().map(Command::Auth))
        .chain(standby_changes().into_iter().map(Command::Standby));
    every_variant!(Command {
        Put, DeleteRange, Txn, Compact, Auth, As, LeaseGrant, LeaseRevoke, LeaseRenew, LeaseExpire, Alarm,
        Standby,
    } commands)
}

/// The cluster that a standby replicates.
pub(crate) const SOURCE: Source = Source {
    cluster_id: 5,
    backup_revision: 9,
    // The ID of the attempt to promote the standby that is in progress.
    cutover: 7,
};

fn standby_changes() -> Vec<StandbyChange> {
    let revision = |main, sub| Revision { main, sub };
    // A batch of data that a standby has copied from its source.
    let copied = Copied {
        records: vec![
            (revision(4, 0), Record::Put(key_value())),
            (revision(4, 1), Record::Delete { key: "b".into() }),
        ],
        revision: 6,
        compacted: 3,
        leases: Some(BTreeMap::from([(7, 60)])),
        auth: Some(Vec::new()),
    };

    without_names(
        every_variant!(StandbyChange { Begin, Copy, Cutover, Abandon, Promote } [
            StandbyChange::Begin(SOURCE),
            StandbyChange::Copy(copied),
            StandbyChange::Cutover { id: 6 },
            StandbyChange::Abandon { id: 7 },
            StandbyChange::Promote { id: 9, revision: 8 },
        ]),
    )
}

/// Comparisons that cover every operator and every target.
fn compares() -> Vec<Compare> {
    let results = every_variant!(CompareResult { Equal, Greater, Less, NotEqual } [
        CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual,
    ]);
    let targets = every_variant!(CompareTarget { Version, Create, Mod, Value, Lease } [
        CompareTarget::Version(1),
        CompareTarget::Create(2),
        CompareTarget::Mod(3),
        CompareTarget::Value("0".into()),
        CompareTarget::Lease(-4),
    ]);

    without_names(targets)
        .into_iter()
        .zip(without_names(results).into_iter().cycle())
        .map(|(target, result)| Compare {
            key: "b".into(),
            range_end: "c".into(),
            result,
            target,
        })
        .collect()
}

/// Ranges that cover every sort order and every sort target.
fn ranges() -> Vec<Range> {
    let orders = every_variant!(SortOrder { None, Ascend, Descend } [SortOrder::None, SortOrder::Ascend, SortOrder::Descend]);
    let targets = every_variant!(SortTarget { Key, Version, Create, Mod, Value } [
        SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value,
    ]);

    without_names(targets)
        .into_iter()
        .zip(without_names(orders).into_iter().cycle())
        .map(|(sort_target, sort_order)| Range {
            key: "a".into(),
            range_end: "\0".into(),
            limit: 10,
            revision: 9,
            sort_order,
            sort_target,
            keys_only: true,
            count_only: false,
            min_mod_revision: 1,
            max_mod_revision: 2,
            min_create_revision: 3,
            max_create_revision: 4,
        })
        .collect()
}

fn auth_commands() -> Vec<AuthCommand> {
    let user = || "alice".to_owned();
    let role = || "reader".to_owned();
    let password = || Some(PasswordHash("$argon2id$".to_owned()));
    let grants = permissions()
        .into_iter()
        .map(|permission| AuthCommand::RoleGrant {
            role: role(),
            permission: Some(permission),
        });

    let commands = [
        AuthCommand::Enable {
            secret: Secret([7; 32]),
        },
        AuthCommand::Disable,
        AuthCommand::UserAdd {
            name: user(),
            password: password(),
            no_password: false,
        },
        AuthCommand::UserAdd {
            name: user(),
            password: None,
            no_password: true,
        },
        AuthCommand::UserDelete { name: user() },
        AuthCommand::UserChangePassword {
            name: user(),
            password: password(),
        },
        AuthCommand::UserGrantRole {
            user: user(),
            role: role(),
        },
        AuthCommand::UserRevokeRole {
            user: user(),
            role: role(),
        },
        AuthCommand::RoleAdd { name: role() },
        AuthCommand::RoleDelete { name: role() },
        AuthCommand::RoleGrant {
            role: role(),
            permission: None,
        },
        AuthCommand::RoleRevoke {
            role: role(),
            range: PermissionRange {
                key: "a".into(),
                range_end: "b".into(),
            },
        },
    ];
    let rehash = AuthCommand::UserRehash {
        name: user(),
        old: PasswordHash("$2a$".to_owned()),
        new: PasswordHash("$argon2id$".to_owned()),
    };

    without_names(every_variant!(AuthCommand {
        Enable, Disable, UserAdd, UserDelete, UserChangePassword, UserGrantRole, UserRevokeRole, RoleAdd, RoleDelete,
        RoleGrant, RoleRevoke, UserRehash,
    } commands.into_iter().chain(grants).chain([rehash])))
}

pub(crate) fn permissions() -> Vec<Permission> {
    let kinds = every_variant!(PermissionKind { Read, Write, ReadWrite } [
        PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite,
    ]);
    without_names(kinds)
        .into_iter()
        .map(|kind| Permission {
            kind,
            range: PermissionRange {
                key: "a".into(),
                range_end: "b".into(),
            },
        })
        .collect()
}

fn key_value() -> KeyValue {
    KeyValue {
        key: "a".into(),
        value: "1".into(),
        create_revision: 2,
        mod_revision: 4,
        version: 3,
        lease: 7,
    }
}

/// The responses of a leader to a forwarded command.
pub(crate) fn attempts() -> NamedSamples<Attempt> {
    let responses = every_variant!(Response {
        Put, DeleteRange, Range, Txn, Compact, Auth, LeaseGrant, LeaseRevoke, LeaseRenew, Alarm, LeaseExpire,
        Standby,
    } [
        Response::Put { prev_kv: None },
        Response::Put { prev_kv: Some(key_value()) },
        Response::DeleteRange { deleted: 2, prev_kvs: vec![key_value()] },
        Response::Range(RangeResult { kvs: vec![key_value()], more: true, count: 5 }),
        Response::Txn {
            succeeded: true,
            responses: vec![(9, Response::Put { prev_kv: None }), (0, Response::LeaseRevoke)],
        },
        Response::Compact,
        Response::Auth,
        Response::LeaseGrant { id: 7, ttl_s: 60 },
        Response::LeaseRevoke,
        Response::LeaseRenew { ttls_s: vec![60, 0] },
        Response::Alarm { alarm: Some(Alarm { member_id: 3, kind: AlarmKind::Corrupt, by_itself: true }) },
        Response::LeaseExpire { expired: vec![7] },
        Response::Standby,
    ]);

    let mut successes = without_names(responses);
    // Samples of one variant are numbered in order. `Response::Standby` is newer than the
    // rejections, and comes after them so that they keep their numbers in the golden files.
    let standby_success = successes.pop().map(Ok);
    let successes = successes.into_iter().map(Ok);
    let rejections = errors().into_iter().map(Err);

    let failures = every_variant!(ProposeError {
        NoLeader, TooManyRequests, NoSpace, Stopped, NotUnderstood, TimedOut, LeaderLost, ConnectionLost, TooLarge,
        WrongAnswer,
    } [
        ProposeError::NoLeader,
        ProposeError::TooManyRequests,
        ProposeError::NoSpace,
        ProposeError::Stopped,
        ProposeError::NotUnderstood,
        ProposeError::TimedOut,
        ProposeError::LeaderLost,
        ProposeError::ConnectionLost,
        ProposeError::TooLarge,
        ProposeError::WrongAnswer,
    ]);

    let attempts = successes
        .chain(rejections)
        .chain(standby_success)
        .map(|result| {
            Attempt::Done(Outcome {
                revision: 9,
                result,
            })
        })
        .chain([Attempt::NotLeader])
        .chain(without_names(failures).into_iter().map(Attempt::Failed));
    every_variant!(Attempt { Done, NotLeader, Failed } attempts)
}

fn errors() -> Vec<Error> {
    let auth = every_variant!(AuthError {
        RootUserMissing, RootRoleMissing, InvalidManagement, UserEmpty, UserExists, UserNotFound, RoleEmpty, RoleExists,
        RoleNotFound, RoleNotGranted, PermissionNotGiven, PermissionNotGranted, PermissionDenied, OldRevision,
        NotEnabled, Failed, InvalidToken,
    } [
        AuthError::RootUserMissing,
        AuthError::RootRoleMissing,
        AuthError::InvalidManagement,
        AuthError::UserEmpty,
        AuthError::UserExists,
        AuthError::UserNotFound,
        AuthError::RoleEmpty,
        AuthError::RoleExists,
        AuthError::RoleNotFound,
        AuthError::RoleNotGranted,
        AuthError::PermissionNotGiven,
        AuthError::PermissionNotGranted,
        AuthError::PermissionDenied,
        AuthError::OldRevision,
        AuthError::NotEnabled,
        AuthError::Failed,
        AuthError::InvalidToken,
    ]);

    let standby = every_variant!(StandbyError { NotPromoted, NotStandby, NotEmpty, Invalid, OtherRevision, OtherCutover } [
        StandbyError::NotPromoted,
        StandbyError::NotStandby,
        StandbyError::NotEmpty,
        StandbyError::Invalid,
        StandbyError::OtherRevision,
        StandbyError::OtherCutover,
    ]);

    let errors = [
        Error::EmptyKey,
        Error::KeyNotFound,
        Error::ValueProvided,
        Error::LeaseProvided,
        Error::TooManyOps,
        Error::DuplicateKey,
        Error::InvalidSortOption,
        Error::Compacted,
        Error::FutureRevision,
        Error::LeaseNotFound,
        Error::LeaseExists,
        Error::LeaseTtlTooLarge,
        Error::NoSpace,
        Error::Corrupt,
        Error::TooManyAlarms,
        Error::NestedTooDeep,
    ];

    without_names(every_variant!(Error {
        EmptyKey, KeyNotFound, ValueProvided, LeaseProvided, TooManyOps, DuplicateKey, InvalidSortOption, Compacted,
        FutureRevision, LeaseNotFound, Auth, LeaseExists, LeaseTtlTooLarge, NoSpace, Corrupt, TooManyAlarms,
        NestedTooDeep, Standby,
    } errors
        .into_iter()
        .chain(without_names(auth).into_iter().map(Error::Auth))
        .chain(without_names(standby).into_iter().map(Error::Standby))))
}

fn log_id() -> LogId {
    LogId::new_term_index(3, 17)
}

/// A vote that a candidate requests.
fn candidate_vote() -> Vote {
    Vote::new(4, 300)
}

/// A vote that a quorum has granted.
fn leader_vote() -> Vote {
    Vote::new_committed(3, 2)
}

pub(crate) fn votes() -> [Vote; 2] {
    [candidate_vote(), leader_vote()]
}

pub(crate) fn member() -> Member {
    Member {
        name: "n1".to_owned(),
        peer_urls: vec!["http://a:2380".to_owned()],
        client_urls: vec!["http://a:2379".to_owned()],
        role: MemberRole::Voter,
        // The random ID of the data directory whose node first started as this member.
        claim: 7,
        ..Member::default()
    }
}

/// A membership that is written in version 1: a joint configuration with a learner, and members of
/// every role, with and without a zone.
pub(crate) fn membership() -> Membership<u64, Member> {
    // A `Joined` member becomes a voter if the cluster needs another one.
    let roles = every_variant!(MemberRole { Joined, Voter, Learner } [MemberRole::Joined, MemberRole::Voter, MemberRole::Learner]);

    let mut nodes = BTreeMap::<u64, Member>::new();
    for (id, role) in (1..).zip(without_names(roles)) {
        let zone = if id == 1 {
            String::new()
        } else {
            format!("z{id}")
        };
        nodes.insert(
            id,
            Member {
                role,
                zone,
                ..member()
            },
        );
    }
    Membership::new(vec![[1].into(), [1, 2].into()], nodes).expect("all voters have nodes")
}

/// Like [`membership`], with a member that has a field of a later release.
pub(crate) fn membership_with_unknown_field() -> Membership<u64, Member> {
    let membership = membership();
    let mut members: BTreeMap<u64, Member> = membership
        .nodes()
        .map(|(id, member)| (*id, member.clone()))
        .collect();
    // `later` keeps the fields that this release does not know.
    for member in members
        .values_mut()
        .filter(|member| member.role == MemberRole::Voter)
    {
        member
            .later
            .insert("rack".to_owned(), serde_json::json!({"row": 3}));
    }
    Membership::new(membership.get_joint_config().clone(), members).expect("all voters have nodes")
}

/// What a store keeps of Raft's state: the last applied entry, and the membership.
pub(crate) fn point(membership: Membership<u64, Member>) -> RaftPoint {
    RaftPoint {
        cluster_config: bytes::Bytes::new(),
        last_applied: Some(log_id()),
        membership: StoredMembership::new(Some(LogId::new_term_index(2, 5)), membership),
    }
}

/// The header of a snapshot.
pub(crate) fn header() -> SnapshotHeader {
    SnapshotHeader {
        format: 2,
        cluster_id: Some(7),
        index: 17,
        raft: format::encode(&point(membership())).expect("it is small"),
        revision: 9,
        // The store has never been compacted.
        compacted: -1,
        bytes_estimate: 1 << 20,
    }
}

/// What a follower receives before the chunks of a snapshot.
pub(crate) fn snapshot_preamble(
    membership: Membership<u64, Member>,
) -> (Vote, SnapshotMeta, SnapshotHeader) {
    (leader_vote(), point(membership).snapshot_meta(), header())
}

/// Entries of every kind, which follow the entry [`log_id`] in the log.
pub(crate) fn entries(membership: Membership<u64, Member>) -> Vec<Entry> {
    let payloads = every_variant!(Payload { Blank, Normal, Membership } [
        Payload::Blank,
        Payload::Normal(Proposal::new(&Command::Compact(Compact { revision: 2 })).expect("it is small")),
        Payload::Membership(membership),
    ]);
    (18..)
        .zip(without_names(payloads))
        .map(|(index, payload)| Entry {
            log_id: LogId::new_term_index(3, index),
            payload,
        })
        .collect()
}

/// A heartbeat, and requests with entries: the last one with a field of a later release.
pub(crate) fn append_requests() -> [AppendEntriesRequest<TypeConfig>; 3] {
    let vote = leader_vote();
    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(log_id()),
    };
    let request = |membership| AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id()),
        entries: entries(membership),
        leader_commit: None,
    };

    [
        heartbeat,
        request(membership()),
        request(membership_with_unknown_field()),
    ]
}

/// Responses to AppendEntries requests.
pub(crate) fn append_responses() -> Vec<AppendResult<TypeConfig>> {
    type Refused = AppendError<TypeConfig>;
    let refused = every_variant!(Refused { Conflict, HigherVote } [Refused::Conflict { log_id: log_id(), hint: None }, Refused::HigherVote(candidate_vote())]);
    let refused = without_names(refused).into_iter().map(Err);
    [Ok(None), Ok(Some(log_id()))]
        .into_iter()
        .chain(refused)
        .collect()
}

/// Requests for votes.
pub(crate) fn vote_requests() -> [VoteRequest<TypeConfig>; 2] {
    let vote = candidate_vote();
    let mut transfer = VoteRequest::new(vote, Some(log_id()));
    transfer.leadership_transfer_from = Some(super::peer::previous_leader_vote(&vote));
    [VoteRequest::new(vote, None), transfer]
}

/// Responses to vote requests.
pub(crate) fn vote_responses() -> [VoteResponse<TypeConfig>; 2] {
    let granted = VoteResponse::new(candidate_vote(), Some(log_id()), true);
    let rejected = VoteResponse::new(leader_vote(), None, false);
    [granted, rejected]
}

/// A request to transfer leadership.
pub(crate) fn transfer_request() -> TransferLeaderRequest<TypeConfig> {
    let new_leader = 2;
    TransferLeaderRequest::new(leader_vote(), new_leader, Some(log_id()))
}

/// Responses to a leader transfer request.
pub(crate) fn transfer_responses() -> Vec<TransferLeaderResponse<TypeConfig>> {
    type Refused = TransferLeaderError<TypeConfig>;
    let [actual, expected] = votes();
    let refused = every_variant!(Refused { VoteChanged, LogNotFlushed } [
        Refused::VoteChanged { expected, actual },
        Refused::LogNotFlushed { expected: Some(log_id()), actual: None },
    ]);
    let refused = without_names(refused).into_iter().map(Err);
    [Ok(())].into_iter().chain(refused).collect()
}

/// The response to a snapshot.
pub(crate) fn snapshot_response() -> SnapshotResponse<TypeConfig> {
    SnapshotResponse::new(leader_vote())
}
