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
pub(crate) type Named<T> = Vec<(String, T)>;

/// Names the samples of an enum by their variants, and makes sure that no variant is missing: an
/// unlisted variant does not compile, and one without a sample panics.
macro_rules! every {
    ($of:ident { $($variant:ident),+ $(,)? } $samples:expr) => {{
        let variant = |sample: &$of| match sample {
            $($of::$variant { .. } => stringify!($variant),)+
        };
        let mut named = Named::<$of>::new();
        let mut seen = BTreeMap::<&str, usize>::new();
        for sample in $samples {
            let variant = variant(&sample);
            let count = seen.entry(variant).or_default();
            *count += 1;
            let number = if *count == 1 { String::new() } else { format!(" {count}") };
            named.push((format!("{}::{variant}{number}", stringify!($of)), sample));
        }
        $(assert!(seen.contains_key(stringify!($variant)), "no sample of {}::{}", stringify!($of), stringify!($variant));)+
        named
    }};
}
#[cfg(test)]
pub(crate) use every;

pub(crate) fn values<T>(named: Named<T>) -> Vec<T> {
    named.into_iter().map(|(_, value)| value).collect()
}

/// Commands, as stored in the log and forwarded by followers.
pub(crate) fn commands() -> Named<Command> {
    let put = Put {
        key: "a".into(),
        value: "1".into(),
        lease: 7,
        prev_kv: true,
        ..Put::default()
    };
    let ignoring = Put {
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
        success: values(
            every!(Op { Range, Put, DeleteRange, Txn } ranges().into_iter().map(Op::Range).chain([
                Op::Put(put.clone()),
                Op::DeleteRange(delete.clone()),
                Op::Txn(Txn { failure: vec![Op::Put(put.clone())], ..Txn::default() }),
            ])),
        ),
        failure: vec![Op::DeleteRange(delete.clone())],
    };
    let alarms = every!(AlarmKind { NoSpace, Corrupt } [AlarmKind::NoSpace, AlarmKind::Corrupt]);
    let alarm = |kind| {
        Command::Alarm(AlarmChange {
            alarm: Alarm {
                member_id: 3,
                kind,
                by_itself: true,
            },
            raise: false,
        })
    };
    let callers = every!(Caller { Node, Anonymous, User } [Caller::Node, Caller::Anonymous, Caller::User {
        name: "alice".into(),
        revision: 3,
    }]);
    let as_caller = |caller| Command::As {
        caller,
        command: Box::new(Command::Put(ignoring.clone())),
    };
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
        .chain(values(callers).into_iter().map(as_caller))
        .chain(values(alarms).into_iter().map(alarm))
        .chain(auth_commands().into_iter().map(Command::Auth))
        .chain(standby_changes().into_iter().map(Command::Standby));
    every!(Command {
        Put, DeleteRange, Txn, Compact, Auth, As, LeaseGrant, LeaseRevoke, LeaseRenew, LeaseExpire, Alarm,
        Standby,
    } commands)
}

pub(crate) const SOURCE: Source = Source {
    cluster_id: 5,
    backup_revision: 9,
    cutover: 7,
};

fn standby_changes() -> Vec<StandbyChange> {
    let at = |main, sub| Revision { main, sub };
    let copied = Copied {
        records: vec![
            (at(4, 0), Record::Put(key_value())),
            (at(4, 1), Record::Delete { key: "b".into() }),
        ],
        revision: 6,
        compacted: 3,
        leases: Some(BTreeMap::from([(7, 60)])),
        auth: Some(Vec::new()),
    };
    values(
        every!(StandbyChange { Begin, Copy, Cutover, Abandon, Promote } [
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
    let results = every!(CompareResult { Equal, Greater, Less, NotEqual } [
        CompareResult::Equal, CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual,
    ]);
    let targets = every!(CompareTarget { Version, Create, Mod, Value, Lease } [
        CompareTarget::Version(1),
        CompareTarget::Create(2),
        CompareTarget::Mod(3),
        CompareTarget::Value("0".into()),
        CompareTarget::Lease(-4),
    ]);
    let compare = |(target, result)| Compare {
        key: "b".into(),
        range_end: "c".into(),
        result,
        target,
    };
    values(targets)
        .into_iter()
        .zip(values(results).into_iter().cycle())
        .map(compare)
        .collect()
}

/// Ranges that cover every sort order and every sort target.
fn ranges() -> Vec<Range> {
    let orders = every!(SortOrder { None, Ascend, Descend } [SortOrder::None, SortOrder::Ascend, SortOrder::Descend]);
    let targets = every!(SortTarget { Key, Version, Create, Mod, Value } [
        SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value,
    ]);
    let range = |(sort_target, sort_order)| Range {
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
    };
    values(targets)
        .into_iter()
        .zip(values(orders).into_iter().cycle())
        .map(range)
        .collect()
}

fn auth_commands() -> Vec<AuthCommand> {
    let user = || "alice".to_owned();
    let role = || "reader".to_owned();
    let password = || Some(PasswordHash("$argon2id$".to_owned()));
    let granted = permissions()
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
    values(every!(AuthCommand {
        Enable, Disable, UserAdd, UserDelete, UserChangePassword, UserGrantRole, UserRevokeRole, RoleAdd, RoleDelete,
        RoleGrant, RoleRevoke, UserRehash,
    } commands.into_iter().chain(granted).chain([rehash])))
}

pub(crate) fn permissions() -> Vec<Permission> {
    let kinds = every!(PermissionKind { Read, Write, ReadWrite } [
        PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite,
    ]);
    let permission = |kind| Permission {
        kind,
        range: PermissionRange {
            key: "a".into(),
            range_end: "b".into(),
        },
    };
    values(kinds).into_iter().map(permission).collect()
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
pub(crate) fn attempts() -> Named<Attempt> {
    let responses = every!(Response {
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
    let outcome = |result| {
        Attempt::Done(Outcome {
            revision: 9,
            result,
        })
    };
    let mut done = values(responses);
    // Newer samples come last, so that the others keep their numbers.
    let newer = done.pop().map(Ok);
    let done = done.into_iter().map(Ok);
    let refused = errors().into_iter().map(Err);
    let failed = every!(ProposeError {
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
    let attempts = done
        .chain(refused)
        .chain(newer)
        .map(outcome)
        .chain([Attempt::NotLeader])
        .chain(values(failed).into_iter().map(Attempt::Failed));
    every!(Attempt { Done, NotLeader, Failed } attempts)
}

fn errors() -> Vec<Error> {
    let auth = every!(AuthError {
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
    let standby = every!(StandbyError { NotPromoted, NotStandby, NotEmpty, Invalid, OtherRevision, OtherCutover } [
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
    values(every!(Error {
        EmptyKey, KeyNotFound, ValueProvided, LeaseProvided, TooManyOps, DuplicateKey, InvalidSortOption, Compacted,
        FutureRevision, LeaseNotFound, Auth, LeaseExists, LeaseTtlTooLarge, NoSpace, Corrupt, TooManyAlarms,
        NestedTooDeep, Standby,
    } errors
        .into_iter()
        .chain(values(auth).into_iter().map(Error::Auth))
        .chain(values(standby).into_iter().map(Error::Standby))))
}

pub(crate) const LOG_ID: fn() -> LogId = || LogId::new_term_index(3, 17);

/// A requested vote, and one that a quorum granted.
pub(crate) fn votes() -> [Vote; 2] {
    [Vote::new(4, 300), Vote::new_committed(3, 2)]
}

pub(crate) fn member() -> Member {
    Member {
        name: "n1".to_owned(),
        peer_urls: vec!["http://a:2380".to_owned()],
        client_urls: vec!["http://a:2379".to_owned()],
        role: MemberRole::Voter,
        claim: 7,
        ..Member::default()
    }
}

/// A membership that is written in version 1: a joint configuration with a learner, and members of
/// every role, with and without a zone.
pub(crate) fn membership() -> Membership<u64, Member> {
    let roles = every!(MemberRole { Joined, Voter, Learner } [MemberRole::Joined, MemberRole::Voter, MemberRole::Learner]);
    let member = |(id, role)| {
        let zone = if id == 1 {
            String::new()
        } else {
            format!("z{id}")
        };
        (
            id,
            Member {
                role,
                zone,
                ..member()
            },
        )
    };
    let nodes: BTreeMap<u64, Member> = (1..).zip(values(roles)).map(member).collect();
    Membership::new(vec![[1].into(), [1, 2].into()], nodes).expect("all voters have nodes")
}

/// Like [`membership`], with a member that has a field of a later release.
pub(crate) fn later_membership() -> Membership<u64, Member> {
    let membership = membership();
    let mut members: BTreeMap<u64, Member> = membership
        .nodes()
        .map(|(id, member)| (*id, member.clone()))
        .collect();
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

/// The applied point of a store.
pub(crate) fn point(membership: Membership<u64, Member>) -> RaftPoint {
    RaftPoint {
        cluster_config: bytes::Bytes::new(),
        last_applied: Some(LOG_ID()),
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
        compacted: -1,
        bytes_estimate: 1 << 20,
    }
}

/// What a follower receives before the chunks of a snapshot.
pub(crate) fn snapshot_begin(
    membership: Membership<u64, Member>,
) -> (Vote, SnapshotMeta, SnapshotHeader) {
    (votes()[1], point(membership).snapshot_meta(), header())
}

/// Entries of every kind.
pub(crate) fn entries(membership: Membership<u64, Member>) -> Vec<Entry> {
    let payloads = every!(Payload { Blank, Normal, Membership } [
        Payload::Blank,
        Payload::Normal(Proposal::new(&Command::Compact(Compact { revision: 2 })).expect("it is small")),
        Payload::Membership(membership),
    ]);
    let entry = |(index, payload)| Entry {
        log_id: LogId::new_term_index(3, index),
        payload,
    };
    (18..).zip(values(payloads)).map(entry).collect()
}

/// A heartbeat, and requests with entries: the last one with a field of a later release.
pub(crate) fn appends() -> [AppendEntriesRequest<TypeConfig>; 3] {
    let [_, vote] = votes();
    let heartbeat = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(LOG_ID()),
    };
    let request = |membership| AppendEntriesRequest {
        vote,
        prev_log_id: Some(LOG_ID()),
        entries: entries(membership),
        leader_commit: None,
    };
    [
        heartbeat,
        request(membership()),
        request(later_membership()),
    ]
}

/// Responses to AppendEntries requests.
pub(crate) fn append_answers() -> Vec<AppendResult<TypeConfig>> {
    type Refused = AppendError<TypeConfig>;
    let refused = every!(Refused { Conflict, HigherVote } [Refused::Conflict { log_id: LOG_ID(), hint: None }, Refused::HigherVote(votes()[0])]);
    let refused = values(refused).into_iter().map(Err);
    [Ok(None), Ok(Some(LOG_ID()))]
        .into_iter()
        .chain(refused)
        .collect()
}

/// Requests for votes.
pub(crate) fn vote_requests() -> [VoteRequest<TypeConfig>; 2] {
    let [vote, _] = votes();
    let mut transfer = VoteRequest::new(vote, Some(LOG_ID()));
    transfer.leadership_transfer_from = Some(super::peer::predecessor(&vote));
    [VoteRequest::new(vote, None), transfer]
}

/// Responses to vote requests.
pub(crate) fn vote_answers() -> [VoteResponse<TypeConfig>; 2] {
    let [vote, leader] = votes();
    [
        VoteResponse::new(vote, Some(LOG_ID()), true),
        VoteResponse::new(leader, None, false),
    ]
}

/// A request to transfer leadership.
pub(crate) fn transfer() -> TransferLeaderRequest<TypeConfig> {
    TransferLeaderRequest::new(votes()[1], 2, Some(LOG_ID()))
}

/// Responses to a leader transfer request.
pub(crate) fn transfer_answers() -> Vec<TransferLeaderResponse<TypeConfig>> {
    type Refused = TransferLeaderError<TypeConfig>;
    let [actual, expected] = votes();
    let refused = every!(Refused { VoteChanged, LogNotFlushed } [
        Refused::VoteChanged { expected, actual },
        Refused::LogNotFlushed { expected: Some(LOG_ID()), actual: None },
    ]);
    let refused = values(refused).into_iter().map(Err);
    [Ok(())].into_iter().chain(refused).collect()
}

/// The response to a snapshot.
pub(crate) fn snapshot_answer() -> SnapshotResponse<TypeConfig> {
    SnapshotResponse::new(votes()[1])
}
