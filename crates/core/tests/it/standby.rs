//! A standby: after it has copied another cluster and was promoted, clients cannot tell the two
//! apart.

// A panic fails the test, also in helper functions.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use kv_core::{
    AuthMetadata, Caller, Changes, Command, Compact, Copied, Effects, Error, LeaseExpire,
    LeaseGrant, LeaseRevoke, MetadataStep, Position, Put, Range, Record, Response, Revision,
    Secret, Settings, SharedMetadata, Source, StandbyChange, StandbyError, State, User,
};
use proptest::prelude::*;

use crate::generate::{self, Step};
use crate::memory_store::MemoryStore;

/// A cluster with one member.
#[derive(Default)]
struct TestCluster {
    state: State,
    store: MemoryStore,
}

impl TestCluster {
    fn apply(&mut self, command: Command) -> Result<Response, Error> {
        self.store.apply(&mut self.state, &command).result
    }

    fn apply_standby(&mut self, change: StandbyChange) -> Result<Response, Error> {
        self.apply(Command::Standby(change))
    }

    /// Applies the commands and sweeps among `steps`, and ignores the other steps.
    fn apply_steps(&mut self, steps: &[Step]) {
        for step in steps {
            match step {
                Step::Apply(command) => drop(self.apply(command.clone())),
                Step::Sweep(max_keys) => {
                    let cursor = None;
                    let swept = self.state.sweep(cursor, *max_keys);
                    self.store.delete_swept(&swept);
                }
                Step::Read(_) | Step::InterruptedSweep { .. } | Step::Restart => {}
            }
        }
    }

    /// Copies everything that a standby lacks, a few revisions at a time. After each batch, checks
    /// that a restart would restore the same state.
    fn copy_to(&self, standby: &mut TestCluster, revisions_per_copy: usize) {
        let from = standby.state.revision();
        let compacted = self.state.compacted();
        let missing: Vec<(Revision, Record)> = self
            .store
            .records
            .iter()
            .filter(|(at, _)| at.main > from)
            .map(|(at, record)| (*at, record.clone()))
            .collect();

        let by_revision: Vec<_> = missing
            .chunk_by(|(a, _), (b, _)| a.main == b.main)
            .collect();
        for batch in by_revision.chunks(revisions_per_copy) {
            let records = batch.concat();
            let copied = Copied {
                records,
                compacted,
                ..Copied::default()
            };
            // Apply the copy twice, as a retry after a lost response does.
            standby
                .apply_standby(StandbyChange::Copy(copied.clone()))
                .unwrap();
            standby.apply_standby(StandbyChange::Copy(copied)).unwrap();
            let restored = standby.store.restore(&standby.state);
            assert_eq!(restored, standby.state);
        }

        let ttls_s = self
            .state
            .leases()
            .map(|id| (id, self.state.lease(id).unwrap().ttl_s));
        let final_copy = Copied {
            revision: self.state.revision(),
            compacted,
            leases: Some(ttls_s.collect()),
            ..Copied::default()
        };
        standby
            .apply_standby(StandbyChange::Copy(final_copy))
            .unwrap();
    }

    /// Applies commands, collects their records and metadata changes in one `Changes` message, as a
    /// primary does for replication, and applies that to the standby.
    fn stream_to(&mut self, standby: &mut TestCluster, commands: &[Command]) {
        let mut changes = Changes::default();
        for command in commands {
            // `MemoryStore::apply` does not return the effects, so get them from a clone.
            let mut effects = Effects::default();
            let outcome = self
                .state
                .clone()
                .apply(&self.store, command, &mut effects)
                .unwrap();
            drop(self.apply(command.clone()));

            changes.to = Position {
                revision: outcome.revision,
                index: 0,
            };
            let metadata_changes = MetadataStep::of(changes.to, command, &effects.metadata);
            changes.metadata.extend(metadata_changes);
            changes.records.append(&mut effects.records);
        }

        changes.compacted = self.state.compacted();
        let standby_metadata = SharedMetadata::of(standby.state.metadata());
        let token_secret = Secret([9; 32]);
        let (copied, _authors) = changes.into_copy(standby_metadata, token_secret).unwrap();
        standby.apply_standby(StandbyChange::Copy(copied)).unwrap();
    }

    /// Everything that clients can see.
    fn client_view(&self) -> impl PartialEq + std::fmt::Debug {
        let mut contents = Vec::new();
        for revision in self.state.compacted().max(State::FIRST_REVISION)..=self.state.revision() {
            let all_keys = Range {
                key: "\0".into(),
                range_end: "\0".into(),
                revision,
                ..Range::default()
            };
            let plan = self.state.plan(&all_keys).unwrap();
            contents.push(plan.finish(&self.store).unwrap());
        }

        let mut leases = Vec::new();
        for id in self.state.leases() {
            let keys: Vec<Vec<u8>> = self.state.lease_keys(id).map(<[u8]>::to_vec).collect();
            leases.push((id, self.state.lease(id).unwrap().ttl_s, keys));
        }

        (
            self.state.revision(),
            self.state.compacted(),
            contents,
            leases,
        )
    }
}

const SOURCE: Source = Source {
    cluster_id: 7,
    backup_revision: 3,
    cutover: 0,
};
const CUTOVER_ID: u64 = 9;

proptest! {
    #[test]
    fn a_promoted_standby_equals_its_source(
        before in generate::steps(40),
        after in generate::steps(20),
        revisions_per_copy in 1..6_usize,
    ) {
        let mut source = TestCluster::default();
        let mut standby = TestCluster::default();
        source.apply_steps(&before);
        standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
        source.copy_to(&mut standby, revisions_per_copy);

        // Leave out compactions and sweeps, which could discard records that the standby has not
        // copied yet.
        let after: Vec<Step> = after
            .into_iter()
            .filter(|step| !matches!(step, Step::Sweep(_) | Step::Apply(Command::Compact(_))))
            .collect();
        source.apply_steps(&after);
        source.copy_to(&mut standby, revisions_per_copy);

        let revision = source.state.revision();
        let promote = |id, revision| StandbyChange::Promote { id, revision };
        let before_cutover = standby.apply_standby(promote(CUTOVER_ID, revision));
        prop_assert_eq!(before_cutover, Err(StandbyError::OtherCutover.into()));
        standby.apply_standby(StandbyChange::Cutover { id: CUTOVER_ID }).unwrap();
        let wrong_revision = standby.apply_standby(promote(CUTOVER_ID, revision + 1));
        prop_assert_eq!(wrong_revision, Err(StandbyError::OtherRevision.into()));
        standby.apply_standby(promote(CUTOVER_ID, revision)).unwrap();

        prop_assert_eq!(standby.store.restore(&standby.state), standby.state.clone());
        prop_assert_eq!(standby.client_view(), source.client_view());
        prop_assert_eq!(standby.state.source(), None);
    }

    #[test]
    fn a_standby_equals_its_source_wherever_the_stream_is_cut(
        steps in generate::steps(60),
        batch_size in 1..30_usize,
    ) {
        let mut source = TestCluster::default();
        let mut standby = TestCluster::default();
        standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
        let mut commands = Vec::new();
        for step in steps {
            if let Step::Apply(command) = step {
                commands.push(command);
            }
        }

        for commands in commands.chunks(batch_size) {
            source.stream_to(&mut standby, commands);
            prop_assert_eq!(standby.client_view(), source.client_view());
        }
    }
}

#[test]
fn lease_granted_and_revoked_within_one_copy_is_removed() {
    let mut source = TestCluster::default();
    let mut standby = TestCluster::default();
    standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
    let put = Put {
        key: "lock".into(),
        lease: 5,
        ..Put::default()
    };
    let commands = [
        Command::LeaseGrant(LeaseGrant {
            id: 5,
            ttl_s: 3000,
            now_ms: 0,
        }),
        Command::Put(put),
        Command::LeaseRevoke(LeaseRevoke { id: 5 }),
    ];

    source.stream_to(&mut standby, &commands);
    assert_eq!(
        (standby.state.revision(), standby.state.leases().len()),
        (3, 0)
    );
}

fn put() -> Command {
    Command::Put(Put {
        key: "a".into(),
        ..Put::default()
    })
}

#[test]
fn a_standby_accepts_nothing_but_copies() {
    let mut standby = TestCluster::default();
    standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
    let grant = Command::LeaseGrant(LeaseGrant {
        id: 7,
        ttl_s: 9,
        now_ms: 1,
    });
    let expire = Command::LeaseExpire(LeaseExpire::default());

    for command in [put(), grant, expire, put().by(Caller::Node)] {
        assert_eq!(
            standby.apply(command),
            Err(StandbyError::NotPromoted.into())
        );
    }

    assert_eq!(
        standby.apply(Command::Compact(Compact { revision: 1 })),
        Ok(Response::Compact)
    );
    assert_eq!(standby.store.restore(&standby.state), standby.state);
}

/// `redirect` replaces a cluster's source, which also records the stage of a failover: `fenced` if
/// the cluster has stopped its writes for a successor, `succeeded` once the successor has taken
/// over, and `diverged` if it took over by force.
#[test]
fn redirect_to_succeeded_is_rejected_by_a_primary_and_preserves_a_cutover() {
    let mut cluster = TestCluster::default();
    let mark_succeeded = StandbyChange::redirect(Source::succeeded(SOURCE.cluster_id));
    cluster.apply(put()).unwrap();
    assert_eq!(
        cluster.apply_standby(mark_succeeded.clone()),
        Err(StandbyError::NotStandby.into())
    );

    // A primary can be fenced, with any token to identify the successor's attempt.
    for token in [0, u32::MAX] {
        cluster
            .apply_standby(StandbyChange::redirect(Source::fenced(
                SOURCE.cluster_id,
                token,
            )))
            .unwrap();
        assert!(cluster.state.source().unwrap().awaits_successor());
    }

    // Now the change to `succeeded` is accepted, and keeps the cutover in progress.
    cluster
        .apply_standby(StandbyChange::Cutover { id: CUTOVER_ID })
        .unwrap();
    cluster.apply_standby(mark_succeeded).unwrap();
    let source = cluster.state.source().unwrap();
    assert!(source.is_fenced() && !source.awaits_successor() && !source.has_diverged());
    assert_eq!(source.cutover, CUTOVER_ID);
}

#[test]
fn only_an_empty_cluster_becomes_a_standby() {
    let mut non_empty = TestCluster::default();
    non_empty.apply(put()).unwrap();

    assert_eq!(
        non_empty.apply_standby(StandbyChange::Begin(SOURCE)),
        Err(StandbyError::NotEmpty.into())
    );

    let copied = Copied::default();
    assert_eq!(
        non_empty.apply_standby(StandbyChange::Copy(copied)),
        Err(StandbyError::NotStandby.into())
    );

    let promote = StandbyChange::Promote {
        id: CUTOVER_ID,
        revision: 2,
    };
    assert_eq!(
        non_empty.apply_standby(promote),
        Err(StandbyError::NotStandby.into())
    );
}

/// An abandoned cutover can no longer promote the standby. The source relies on that before it
/// accepts writes again.
#[test]
fn only_the_last_cutover_can_promote_or_be_abandoned() {
    let mut standby = TestCluster::default();
    standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
    let wrong_cutover = || Err(StandbyError::OtherCutover.into());
    for id in [1, 2] {
        standby
            .apply_standby(StandbyChange::Cutover { id })
            .unwrap();
    }

    assert_eq!(
        standby.apply_standby(StandbyChange::Abandon { id: 1 }),
        wrong_cutover()
    );
    assert_eq!(
        standby.apply_standby(StandbyChange::Promote { id: 1, revision: 1 }),
        wrong_cutover()
    );

    standby
        .apply_standby(StandbyChange::Abandon { id: 2 })
        .unwrap();
    assert_eq!(
        standby.apply_standby(StandbyChange::Promote { id: 2, revision: 1 }),
        wrong_cutover()
    );
    assert!(standby.state.source().is_some());
}

/// Besides complete data, the cases cover copies that leave nothing to store: an empty one, the
/// initial settings of an etcd without users, and a user without settings.
#[test]
fn copied_users_survive_a_restart() {
    let settings = |revision| Settings {
        revision,
        secret: None,
        valid_from: revision,
    };
    let user = User {
        password: None,
        no_password: true,
        roles: ["root".to_owned()].into(),
        credentials_revision: 4,
    };
    let role = AuthMetadata::Role {
        name: "root".into(),
        permissions: Vec::new(),
    };
    let user_entry = || AuthMetadata::User {
        name: "ann".into(),
        user: user.clone(),
    };
    let with_users = vec![AuthMetadata::Settings(settings(4)), user_entry(), role];

    for auth in [
        vec![],
        vec![AuthMetadata::Settings(settings(1))],
        with_users,
        vec![user_entry()],
    ] {
        let mut standby = TestCluster::default();
        standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
        // The second copy replaces what the first one has stored.
        for _ in 0..2 {
            let copied = Copied {
                auth: Some(auth.clone()),
                ..Copied::default()
            };
            standby.apply_standby(StandbyChange::Copy(copied)).unwrap();
            assert_eq!(
                standby.store.restore(&standby.state),
                standby.state,
                "{auth:?}"
            );
        }
    }
}

#[test]
fn invalid_copies_change_nothing() {
    let mut standby = TestCluster::default();
    standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
    let before = standby.state.clone();

    let at = |main, sub| Revision { main, sub };
    let delete = |key: &'static str| Record::Delete { key: key.into() };
    // In order: descending revisions, a repeated revision, a negative sub-revision, an empty key, a
    // put whose revisions and version are 0, and a revision beyond the maximum.
    let copies = [
        vec![(at(3, 0), delete("a")), (at(2, 0), delete("a"))],
        vec![(at(2, 1), delete("a")), (at(2, 1), delete("b"))],
        vec![(at(2, -1), delete("a"))],
        vec![(at(2, 0), delete(""))],
        vec![(
            at(2, 0),
            Record::Put(kv_core::KeyValue {
                key: "a".into(),
                ..Default::default()
            }),
        )],
        vec![(at(i64::MAX, 0), delete("a"))],
    ];

    // 0 is not a valid lease ID.
    let leases = Some(BTreeMap::from([(0, 60)]));
    let copies = copies.map(|records| Copied {
        records,
        ..Copied::default()
    });
    let others = [
        Copied {
            revision: i64::MAX,
            ..Copied::default()
        },
        Copied {
            leases,
            ..Copied::default()
        },
    ];

    for copied in copies.into_iter().chain(others) {
        let result = standby.apply_standby(StandbyChange::Copy(copied));
        assert_eq!(result, Err(StandbyError::Invalid.into()));
        assert_eq!(standby.state, before);
    }
}

/// Some bugs of etcd have left keys whose lease no longer exists, and etcd keeps them forever.
#[test]
fn keys_whose_lease_is_gone_never_expire() {
    let mut standby = TestCluster::default();
    standby.apply_standby(StandbyChange::Begin(SOURCE)).unwrap();
    let put = Record::Put(kv_core::KeyValue {
        key: "a".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 7,
        ..Default::default()
    });
    let copied = Copied {
        records: vec![(Revision { main: 2, sub: 0 }, put)],
        leases: Some(BTreeMap::new()),
        ..Copied::default()
    };
    standby.apply_standby(StandbyChange::Copy(copied)).unwrap();

    standby
        .apply_standby(StandbyChange::Cutover { id: CUTOVER_ID })
        .unwrap();
    let promote = StandbyChange::Promote {
        id: CUTOVER_ID,
        revision: 2,
    };
    standby.apply_standby(promote).unwrap();

    let a_year_later = LeaseExpire {
        ids: vec![7],
        now_ms: 365 * 24 * 3600 * 1000,
    };
    let expired = standby.apply(Command::LeaseExpire(a_year_later));
    assert_eq!(expired, Ok(Response::LeaseExpire { expired: vec![] }));
}
