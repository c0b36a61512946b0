//! The guarantees of watches, for any order of writes, compactions, replaced stores and reads:
//! every event is delivered exactly once and in order, revisions are complete, previous values are
//! correct, and progress notifications are never ahead.
//!
//! There is one log, and two nodes that have applied different parts of it. Watches move from one
//! node to the other, as after the loss of a node or a leader, and continue where they were.
//!
//! The `Hub` of a node publishes applied records to its feeds. A `Feed` is the set of watches of
//! one stream, and has a bounded queue of events, its *inbox*.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use futures::FutureExt;
use kv_core::{Command, Compact, DeleteRange, KeyValue, Op, Put, Record, Revision, Txn};
use kv_node::watch::{Event, Feed, Filter, Hub, Interest, Notification, WatchKey, WatchSpec};
use kv_store::{Options, Store, SweepStep};
use proptest::{
    prelude::*,
    test_runner::{TestError, TestRunner},
};

/// Checks the guarantees in random sequences of steps.
///
/// # Errors
/// The steps that violate a guarantee.
pub(crate) fn check(config: ProptestConfig) -> Result<(), TestError<Vec<Step>>> {
    TestRunner::new(config).run(&prop::collection::vec(step(), 1..60), |steps| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        runtime.block_on(async {
            let mut model = Model::new();
            steps.into_iter().for_each(|step| model.apply_step(step));
            model.finish();
        });
        Ok(())
    })
}

#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// The leader appends commands to the log.
    Write(Vec<Command>),
    /// A node applies up to this many further entries of the log.
    Apply { node: usize, entries: usize },
    /// A snapshot of the latest state replaces a node's store.
    InstallSnapshot { node: usize },
    /// A node removes compacted records from its store.
    Sweep { node: usize },
    /// A watch is added to a feed.
    Watch {
        feed: usize,
        spec: WatchSpec,
        /// The start revision, relative to the node's; `None` to watch from now on.
        start: Option<i64>,
    },
    /// A watch continues in another feed, usually on another node.
    Move {
        watch: prop::sample::Index,
        to_feed: usize,
    },
    /// A watch is removed from its feed.
    Cancel { watch: prop::sample::Index },
    /// The notifications of a feed are read and checked.
    Read { feed: usize, times: usize },
    /// A feed (the watches of one stream) is replaced by an empty one.
    DropFeed { feed: usize },
}

const NODES: usize = 2;
const FEEDS: usize = 4;
/// Raft's own state, which a store saves with the applied entries but does not interpret.
const NO_RAFT_STATE: Bytes = Bytes::new();
/// The start revision of a watch that receives only future events.
const FROM_NOW_ON: i64 = 0;
/// Asks for the progress of a whole feed.
const ALL_WATCHES: Option<WatchKey> = None;

fn key() -> impl Strategy<Value = Bytes> {
    (b'a'..=b'f').prop_map(|letter| Bytes::from(vec![letter]))
}

fn put() -> impl Strategy<Value = Put> {
    // Large values fill an inbox quickly.
    let value = prop_oneof![4 => 1..40_usize, 1 => Just(300_000)]
        .prop_map(|bytes| Bytes::from(vec![b'v'; bytes]));
    (key(), value).prop_map(|(key, value)| Put {
        key,
        value,
        ..Put::default()
    })
}

fn delete() -> impl Strategy<Value = DeleteRange> {
    (key(), prop::option::of(key())).prop_map(|(key, end)| DeleteRange {
        key,
        range_end: end.unwrap_or_default(),
        prev_kv: false,
    })
}

fn command() -> impl Strategy<Value = Command> {
    let op = prop_oneof![put().prop_map(Op::Put), delete().prop_map(Op::DeleteRange)];
    let txn = prop::collection::vec(op, 1..5).prop_map(|success| {
        Command::Txn(Txn {
            success,
            ..Txn::default()
        })
    });
    prop_oneof![
        8 => put().prop_map(Command::Put),
        2 => delete().prop_map(Command::DeleteRange),
        4 => txn,
        1 => (0..60_i64).prop_map(|revision| Command::Compact(Compact { revision })),
    ]
}

fn spec() -> impl Strategy<Value = WatchSpec> {
    // A single key, all keys from `key` on, or a range that ends after the last generated key.
    let range_end = prop_oneof![
        2 => Just(Bytes::new()),
        1 => Just(Bytes::from_static(b"\0")),
        2 => Just(Bytes::from_static(b"g")),
    ];
    (key(), range_end, any::<(bool, bool, bool)>()).prop_map(
        |(key, range_end, (with_prev_kv, no_put, no_delete))| WatchSpec {
            interest: Interest { key, range_end },
            start_revision: FROM_NOW_ON,
            // Half of the watches have no filter, and none filters out both kinds of events.
            filter: Filter {
                no_put: no_put && no_delete,
                no_delete: no_delete && !no_put,
            },
            previous: with_prev_kv,
            // The caller's own identifier for a watch, which this test does not use.
            tag: 0,
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let commands = prop::collection::vec(command(), 1..8);
    let start = prop_oneof![3 => Just(None), 3 => (-30..3_i64).prop_map(Some)];
    let any_index = any::<prop::sample::Index>;
    prop_oneof![
        8 => commands.prop_map(Step::Write),
        12 => (0..NODES, 1..12_usize).prop_map(|(node, entries)| Step::Apply { node, entries }),
        1 => (0..NODES).prop_map(|node| Step::InstallSnapshot { node }),
        1 => (0..NODES).prop_map(|node| Step::Sweep { node }),
        4 => (0..FEEDS, spec(), start).prop_map(|(feed, spec, start)| Step::Watch { feed, spec, start }),
        3 => (any_index(), 0..FEEDS).prop_map(|(watch, to_feed)| Step::Move { watch, to_feed }),
        1 => any_index().prop_map(|watch| Step::Cancel { watch }),
        8 => (0..FEEDS, 1..4_usize).prop_map(|(feed, times)| Step::Read { feed, times }),
        1 => (0..FEEDS).prop_map(|feed| Step::DropFeed { feed }),
    ]
}

/// A watch, and the revision up to which it has received events.
struct WatchState {
    spec: WatchSpec,
    received_revision: i64,
}

/// A node, and how many entries of the log it has applied.
struct Node {
    store: Store,
    hub: Hub,
    applied_entries: usize,
}

/// A log, the state after applying all of it, nodes that follow it, and their watches.
struct Model {
    reference_store: Store,
    log: Vec<kv_store::Entry>,
    /// Every record that the log has written, including compacted ones.
    history: Vec<(Revision, Record)>,
    nodes: [Node; NODES],
    feeds: Vec<Feed>,
    /// The watches, by the index of their feed and their key in it.
    watches: BTreeMap<(usize, WatchKey), WatchState>,
}

/// The node of a feed.
fn node_index(feed: usize) -> usize {
    feed % NODES
}

impl Model {
    fn new() -> Model {
        let store = || Store::in_memory(Options::default()).unwrap();
        let nodes = std::array::from_fn(|_| {
            let store = store();
            Node {
                hub: Hub::new(store.clone()),
                store,
                applied_entries: 0,
            }
        });

        Model {
            reference_store: store(),
            log: Vec::new(),
            history: Vec::new(),
            feeds: (0..FEEDS)
                .map(|feed| nodes[node_index(feed)].hub.feed().unwrap())
                .collect(),
            nodes,
            watches: BTreeMap::new(),
        }
    }

    fn node(&self, feed: usize) -> &Node {
        &self.nodes[node_index(feed)]
    }

    fn apply_step(&mut self, step: Step) {
        match step {
            Step::Write(commands) => {
                let first = self.log.len() as u64 + 1;
                let entries: Vec<_> = (first..).zip(commands.into_iter().map(Some)).collect();
                let applied = self.reference_store.apply(&entries, NO_RAFT_STATE).unwrap();
                self.history.extend(applied.records.iter().cloned());
                self.log.extend(entries);
            }
            Step::Apply { node, entries } => self.nodes[node].apply_entries(&self.log, entries),
            Step::InstallSnapshot { node } => {
                self.nodes[node].install_snapshot(&self.reference_store, self.log.len())
            }
            Step::Sweep { node } => {
                while self.nodes[node].store.sweep_step().unwrap() == SweepStep::Removed {}
            }
            Step::Watch {
                feed,
                mut spec,
                start,
            } => {
                let node = self.node(feed);
                // An explicit start revision must be at least 1, to differ from `FROM_NOW_ON`.
                spec.start_revision =
                    start.map_or(FROM_NOW_ON, |start| (node.hub.published() + start).max(1));
                let received_revision = match spec.start_revision {
                    FROM_NOW_ON => node.store.revision(),
                    start => start - 1,
                };
                self.add_watch(
                    feed,
                    WatchState {
                        spec,
                        received_revision,
                    },
                );
            }
            Step::Move { watch, to_feed } => {
                if let Some(mut state) = self.cancel(watch) {
                    state.spec.start_revision = state.received_revision + 1;
                    self.add_watch(to_feed, state);
                }
            }
            Step::Cancel { watch } => drop(self.cancel(watch)),
            Step::Read { feed, times } => {
                for _ in 0..times {
                    self.read(feed);
                }
            }
            Step::DropFeed { feed } => {
                self.feeds[feed] = self.node(feed).hub.feed().unwrap();
                self.watches.retain(|(owner, _), _| *owner != feed);
            }
        }
    }

    fn add_watch(&mut self, feed: usize, state: WatchState) {
        let (key, revision) = self.feeds[feed].add(state.spec.clone()).unwrap();
        assert_eq!(revision, self.node(feed).store.revision());
        self.watches.insert((feed, key), state);
    }

    /// Removes the watch that `index` selects, and returns it. `None` if there are no watches.
    fn cancel(&mut self, index: prop::sample::Index) -> Option<WatchState> {
        let keys: Vec<_> = self.watches.keys().copied().collect();
        if keys.is_empty() {
            return None;
        }
        let (feed, key) = *index.get(&keys);
        self.feeds[feed].remove(key);
        self.watches.remove(&(feed, key))
    }

    /// Reads the notifications that a feed has now; returns false if there are none.
    fn read(&mut self, feed: usize) -> bool {
        // `unconstrained` keeps tokio's scheduling budget from hiding notifications that are ready.
        let batch = tokio::task::unconstrained(self.feeds[feed].next()).now_or_never();
        let is_notified = batch.is_some();
        for notification in batch.into_iter().flat_map(Result::unwrap) {
            self.check_notification(feed, notification);
        }

        // If the feed reports progress, none of its watches may lack an event up to that revision.
        if let Some(revision) = self.feeds[feed].progress(ALL_WATCHES) {
            assert_eq!(revision, self.node(feed).hub.published());
            for (_, state) in self.watches.iter().filter(|((owner, _), _)| *owner == feed) {
                assert_eq!(
                    self.expected_events(&state.spec, state.received_revision + 1..=revision),
                    [],
                    "progress is ahead"
                );
            }
        }
        is_notified
    }

    fn expected_events(
        &self,
        spec: &WatchSpec,
        revisions: RangeInclusive<i64>,
    ) -> Vec<(Revision, Record)> {
        self.history
            .iter()
            .filter(|(revision, record)| {
                let passes_filter = match record {
                    Record::Put(_) => !spec.filter.no_put,
                    Record::Delete { .. } => !spec.filter.no_delete,
                };
                passes_filter
                    && revisions.contains(&revision.main)
                    && spec.interest.range().contains(record.key())
            })
            .cloned()
            .collect()
    }

    fn check_notification(&mut self, feed: usize, notification: Notification) {
        match notification {
            Notification::Events {
                watch,
                events,
                through: up_to_revision,
                ..
            } => {
                let state = &self.watches[&(feed, watch)];
                let delivered: Vec<_> = events
                    .iter()
                    .map(|event| (event.at, event.record.clone()))
                    .collect();
                assert_eq!(
                    delivered,
                    self.expected_events(&state.spec, state.received_revision + 1..=up_to_revision)
                );

                if state.spec.previous {
                    events
                        .iter()
                        .for_each(|event| self.check_previous(feed, event));
                }
                self.watches
                    .get_mut(&(feed, watch))
                    .unwrap()
                    .received_revision = up_to_revision;
            }
            Notification::Compacted {
                watch, compacted, ..
            } => {
                let state = self.watches.remove(&(feed, watch)).unwrap();
                assert_eq!(compacted, self.node(feed).store.compacted());
                assert!(
                    state.received_revision + 1 < compacted,
                    "no event for this watch was compacted"
                );
            }
        }
    }

    /// Checks the previous value of an event. It may be missing if the event creates the key, or if
    /// a compaction has reached the event's revision.
    fn check_previous(&self, feed: usize, event: &Event) {
        let previous = self.history.iter().rev().find(|(revision, record)| {
            revision.main < event.at.main && record.key() == event.record.key()
        });
        let expected: Option<&KeyValue> = match previous {
            Some((_, Record::Put(kv))) => Some(kv),
            _ => None,
        };

        let is_creation =
            matches!(&event.record, Record::Put(kv) if kv.create_revision == event.at.main);
        let may_be_none = is_creation || self.node(feed).store.compacted() >= event.at.main;
        assert!(event.previous() == expected || (may_be_none && event.previous().is_none()));
    }

    /// Checks that every event has been delivered, once all nodes have applied the whole log and
    /// all feeds are read.
    fn finish(mut self) {
        for node in &mut self.nodes {
            node.apply_entries(&self.log, self.log.len());
            assert_eq!(node.hub.published(), self.reference_store.revision());
        }

        for feed in 0..FEEDS {
            while self.read(feed) {}
            assert_eq!(
                self.feeds[feed].progress(ALL_WATCHES),
                Some(self.reference_store.revision())
            );
        }

        // No watch is still catching up, no event is queued, and the hubs know all watches.
        let mut watches = 0;
        for node in &self.nodes {
            let stats = node.hub.stats();
            assert_eq!((stats.behind, stats.waiting_bytes), (0, 0));
            watches += stats.watches;
        }
        assert_eq!(watches, self.watches.len());

        // Dropping the feeds removes their watches from the hubs.
        self.feeds.clear();
        for node in &self.nodes {
            let stats = node.hub.stats();
            assert_eq!((stats.watches, stats.feeds), (0, 0));
        }
    }
}

impl Node {
    fn apply_entries(&mut self, log: &[kv_store::Entry], entries: usize) {
        let end = log.len().min(self.applied_entries + entries);
        let entries = &log[self.applied_entries..end];
        if !entries.is_empty() {
            let applied = self.store.apply(entries, NO_RAFT_STATE).unwrap();
            self.hub.publish(&applied.records);
            self.applied_entries = end;
        }
    }

    fn install_snapshot(&mut self, source: &Store, source_entries: usize) {
        if self.applied_entries == source_entries {
            return;
        }

        let snapshot = source.snapshot().unwrap();
        let mut install = self.store.begin_install(snapshot.header().clone()).unwrap();
        let chunk_bytes = 1 << 20;
        for chunk in snapshot.chunks(chunk_bytes) {
            install.push(&chunk.unwrap()).unwrap();
        }
        self.store.install(install.finish().unwrap()).unwrap();

        // Tell the hub that the store has reached this revision without publishing its events.
        self.hub.replaced(self.store.revision());
        self.applied_entries = source_entries;
    }
}
