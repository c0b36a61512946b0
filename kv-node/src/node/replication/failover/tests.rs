//! Transcripts of promotions, and properties of any sequence of events. `UPDATE_GOLDENFILES=1`
//! rewrites the transcripts.
//!
//! A command changes the view or reports an event, `after=N` seconds after the previous one. Its
//! output is the next action.
//!
//! A token identifies each attempt to fence the source. A fence is conditional if it cannot stop a
//! later primary.

use std::{error::Error, time::Duration};

use kv_core::{Promotion, Role};
use proptest::prelude::*;

use super::{Action, ClusterView, Event, Failover, SourceKind, SourceStatus};

const LOCAL_ID: u64 = 2;
const REMOTE_ID: u64 = 1;
const ATTEMPT_TOKEN: u32 = 7;
const FOLLOWING_ROLE: Role = Role::Following {
    source_id: REMOTE_ID,
    backup_revision: 0,
};

struct TestLeader {
    failover: Failover,
    view: ClusterView,
    now: Duration,
}

impl TestLeader {
    fn new() -> TestLeader {
        let view = ClusterView {
            local_id: LOCAL_ID,
            role: FOLLOWING_ROLE,
            promotion: None,
            revision: 10,
            is_empty: false,
            source_kind: Some(SourceKind::Cluster),
            is_migration_target: false,
            has_fallback: false,
            is_forcing: false,
        };
        TestLeader {
            failover: Failover::default(),
            view,
            now: Duration::ZERO,
        }
    }

    fn decide(&mut self) -> Action {
        self.failover.decide(&self.view, self.now, ATTEMPT_TOKEN)
    }

    fn observe(&mut self, event: Event) {
        self.failover.observe(&self.view, self.now, event);
    }

    /// Applies one keyword of a transcript to the view.
    fn update_view(&mut self, word: &str) -> Result<(), Box<dyn Error>> {
        let view = &mut self.view;
        match word {
            "primary" => view.role = Role::Primary,
            "following" => view.role = FOLLOWING_ROLE,
            "seeding" => {
                view.role = Role::Seeding {
                    source_id: REMOTE_ID,
                    backup_revision: 1000,
                }
            }
            "fenced" => {
                view.role = Role::Fenced {
                    successor_id: REMOTE_ID,
                    token: 1,
                }
            }
            "diverged" => {
                view.role = Role::Diverged {
                    successor_id: REMOTE_ID,
                }
            }
            "planned" => view.promotion = Some(Promotion::Planned(1)),
            "planned-again" => view.promotion = Some(Promotion::Planned(2)),
            "forced" => view.promotion = Some(Promotion::Forced),
            "archive" => view.source_kind = Some(SourceKind::Archive),
            "no-source" => view.source_kind = None,
            // Nothing was ever written to the cluster.
            "unused" => view.is_empty = true,
            // The `migrate` command fills and promotes this cluster.
            "migrating" => view.is_migration_target = true,
            // A seeding standby still has its earlier state.
            "fallback" => view.has_fallback = true,
            // A forced promotion has begun, and can only be finished.
            "forcing" => view.is_forcing = true,
            _ => return Err(format!("unknown word {word}").into()),
        }
        Ok(())
    }
}

impl goldenscript::Runner for TestLeader {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let words: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
        let mut numeric_arg = |key: &str| args.take_key(key).map(str::parse::<u32>).transpose();
        self.now += Duration::from_secs(numeric_arg("after")?.unwrap_or(0).into());
        // `own` is the revision of this cluster.
        self.view.revision = numeric_arg("own")?.map_or(self.view.revision, i64::from);

        match &*command.name {
            "new" => {
                *self = TestLeader::new();
                words.iter().try_for_each(|word| self.update_view(word))?;
            }
            "view" => words.iter().try_for_each(|word| self.update_view(word))?,
            // A replication step has succeeded. `source` is the source's revision, and `fence` is
            // the token of the fence that it shows.
            "heard" => {
                let revision = numeric_arg("source")?.map(i64::from);
                let role = numeric_arg("fence")?.map(|token| Role::Fenced {
                    successor_id: LOCAL_ID,
                    token,
                });
                // Why the source will send no more changes, although another cluster has newer
                // ones.
                let stale_reason = words.first().map(|reason| (*reason).to_owned());
                let is_caught_up = revision == Some(self.view.revision);
                self.observe(Event::Replicated(SourceStatus {
                    revision,
                    is_caught_up,
                    role,
                    stale_reason,
                }));
            }
            "fenced" => self.observe(Event::FenceSent {
                is_conditional: words.contains(&"conditionally"),
            }),
            "withdrawn" => self.observe(Event::FenceWithdrawn),
            "failed" => self.observe(Event::Failed {
                reason: words[0].to_owned(),
                is_permanent: words.contains(&"lasting"),
            }),
            "stalled" => self.observe(Event::Stalled),
            name => return Err(format!("unknown command {name}").into()),
        }

        Ok(format!("{} s: {:?}", self.now.as_secs(), self.decide()))
    }
}

#[test]
fn decisions_match_transcripts() {
    let dir = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/node/replication/failover/transcripts"
    );
    for name in ["roles", "planned", "forced"] {
        goldenscript::run(&mut TestLeader::new(), format!("{dir}/{name}")).unwrap();
    }
}

// Values of `choice` in `simulate_response`. All others are ordinary successes.
const TRANSIENT_FAILURE: u8 = 0;
const PERMANENT_FAILURE: u8 = 1;
/// A fence is sent conditionally, and a replication step leaves the standby behind the source.
const CONDITIONAL_OR_LAGGING: u8 = 2;

/// The response to `action` from a source that has written `new_revisions` since its last response.
/// `choice` picks the outcome, and is also the token of the fence that the source reports.
fn simulate_response(
    leader: &mut TestLeader,
    action: &Action,
    choice: u8,
    new_revisions: i64,
) -> Event {
    let failed = Event::Failed {
        reason: "no".to_owned(),
        is_permanent: choice == PERMANENT_FAILURE,
    };
    match (action, choice) {
        (_, TRANSIENT_FAILURE | PERMANENT_FAILURE) => failed,
        (Action::Fence { .. }, _) => Event::FenceSent {
            is_conditional: choice == CONDITIONAL_OR_LAGGING,
        },
        (Action::Withdraw, _) => Event::FenceWithdrawn,
        _ => {
            leader.view.revision += new_revisions;
            let role = Some(Role::Fenced {
                successor_id: LOCAL_ID,
                token: u32::from(choice),
            });
            let lag = if choice == CONDITIONAL_OR_LAGGING {
                new_revisions
            } else {
                0
            };
            let revision = Some(leader.view.revision + lag);
            Event::Replicated(SourceStatus {
                revision,
                is_caught_up: revision == Some(leader.view.revision),
                role,
                stale_reason: None,
            })
        }
    }
}

proptest! {
    #[test]
    fn every_attempt_ends_and_only_its_own_fence_promotes_it(
        words in prop::sample::subsequence(vec!["archive", "forced"], 0..=2),
        responses in prop::collection::vec((0..9_u8, 0..3_i64), 1..6),
    ) {
        // A planned promotion, optionally from an archive. The word "forced" makes it a forced one.
        let mut leader = TestLeader::new();
        std::iter::once("planned").chain(words.iter().copied()).for_each(|word| leader.update_view(word).unwrap());

        let mut has_seen_fence = false;
        // Repeat the responses until the attempt ends, one second apart.
        for (choice, new_revisions) in responses.into_iter().cycle().take(2_000) {
            match leader.decide() {
                Action::Promote => {
                    prop_assert!(has_seen_fence);
                    return Ok(());
                }
                Action::Force(_) => {
                    prop_assert!(words.contains(&"forced"));
                    return Ok(());
                }
                Action::Abandon(_) => {
                    prop_assert!(!words.contains(&"forced"));
                    return Ok(());
                }
                action => {
                    let event = simulate_response(&mut leader, &action, choice, new_revisions);
                    // The source reports `choice` as the token of its fence, which belongs to this
                    // attempt only if it is `ATTEMPT_TOKEN`.
                    has_seen_fence |= matches!(event, Event::Replicated(_)) && u32::from(choice) == ATTEMPT_TOKEN;
                    leader.now += Duration::from_secs(1);
                    leader.observe(event);
                }
            }
        }
        prop_assert!(false, "it never ends: {:?}", leader.failover);
    }
}
