//! Transcripts of promotions, and properties of any sequence of events. `UPDATE_GOLDENFILES=1`
//! rewrites the transcripts.
//!
//! A command changes the view or reports an event, `after=N` seconds after the previous one. Its
//! output is the next action.

use std::{error::Error, time::Duration};

use kv_core::internals::{Promotion, Role};
use proptest::prelude::*;

use super::{Action, Event, Failover, SourceKind, SourceStatus, View};

const OWN: u64 = 2;
const OTHER: u64 = 1;
const TOKEN: u32 = 7;
const FOLLOWING: Role = Role::Following {
    of: OTHER,
    backup_revision: 0,
};

struct Leader {
    failover: Failover,
    view: View,
    now: Duration,
}

impl Leader {
    fn new() -> Leader {
        let view = View {
            own_id: OWN,
            role: FOLLOWING,
            promotion: None,
            revision: 10,
            is_unused: false,
            source: Some(SourceKind::Cluster),
            is_migrating: false,
            has_fallback: false,
            is_forcing: false,
        };
        Leader {
            failover: Failover::default(),
            view,
            now: Duration::ZERO,
        }
    }

    fn decide(&mut self) -> Action {
        self.failover.decide(&self.view, self.now, TOKEN)
    }

    fn observe(&mut self, event: Event) {
        self.failover.observe(&self.view, self.now, event);
    }

    fn set(&mut self, word: &str) -> Result<(), Box<dyn Error>> {
        let view = &mut self.view;
        match word {
            "primary" => view.role = Role::Primary,
            "following" => view.role = FOLLOWING,
            "seeding" => {
                view.role = Role::Seeding {
                    of: OTHER,
                    backup_revision: 1000,
                }
            }
            "fenced" => {
                view.role = Role::Fenced {
                    by: OTHER,
                    token: 1,
                }
            }
            "diverged" => view.role = Role::Diverged { by: OTHER },
            "planned" => view.promotion = Some(Promotion::Planned(1)),
            "planned-again" => view.promotion = Some(Promotion::Planned(2)),
            "forced" => view.promotion = Some(Promotion::Forced),
            "archive" => view.source = Some(SourceKind::Archive),
            "no-source" => view.source = None,
            "unused" => view.is_unused = true,
            "migrating" => view.is_migrating = true,
            "fallback" => view.has_fallback = true,
            "forcing" => view.is_forcing = true,
            _ => return Err(format!("unknown word {word}").into()),
        }
        Ok(())
    }
}

impl goldenscript::Runner for Leader {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let words: Vec<&str> = std::iter::from_fn(|| args.next_pos()).collect();
        let mut number = |key: &str| args.take_key(key).map(str::parse::<u32>).transpose();
        self.now += Duration::from_secs(number("after")?.unwrap_or(0).into());
        self.view.revision = number("own")?.map_or(self.view.revision, i64::from);
        match &*command.name {
            "new" => {
                *self = Leader::new();
                words.iter().try_for_each(|word| self.set(word))?;
            }
            "view" => words.iter().try_for_each(|word| self.set(word))?,
            "heard" => {
                let revision = number("source")?.map(i64::from);
                let role = number("fence")?.map(|token| Role::Fenced { by: OWN, token });
                let left_behind = words.first().map(|why| (*why).to_owned());
                let is_complete = revision == Some(self.view.revision);
                self.observe(Event::Followed(SourceStatus {
                    revision,
                    is_complete,
                    role,
                    left_behind,
                }));
            }
            "fenced" => self.observe(Event::Fenced {
                is_conditional: words.contains(&"conditionally"),
            }),
            "withdrawn" => self.observe(Event::Withdrawn),
            "failed" => self.observe(Event::Failed {
                why: words[0].to_owned(),
                is_lasting: words.contains(&"lasting"),
            }),
            "stalled" => self.observe(Event::Stalled),
            name => return Err(format!("unknown command {name}").into()),
        }
        Ok(format!("{} s: {:?}", self.now.as_secs(), self.decide()))
    }
}

#[test]
fn transcripts() {
    let folder = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/node/replication/failover/transcripts"
    );
    for name in ["roles", "planned", "forced"] {
        goldenscript::run(&mut Leader::new(), format!("{folder}/{name}")).unwrap();
    }
}

/// What a source can answer to an action. `choice` picks one, and the source has written `more`
/// since.
fn answer(leader: &mut Leader, action: &Action, choice: u8, more: i64) -> Event {
    let failed = Event::Failed {
        why: "no".to_owned(),
        is_lasting: choice == 1,
    };
    match (action, choice) {
        (_, 0 | 1) => failed,
        (Action::Fence { .. }, _) => Event::Fenced {
            is_conditional: choice == 2,
        },
        (Action::Withdraw, _) => Event::Withdrawn,
        _ => {
            leader.view.revision += more;
            let role = Some(Role::Fenced {
                by: OWN,
                token: u32::from(choice),
            });
            let revision = Some(leader.view.revision + i64::from(choice == 2) * more);
            Event::Followed(SourceStatus {
                revision,
                is_complete: revision == Some(leader.view.revision),
                role,
                left_behind: None,
            })
        }
    }
}

proptest! {
    #[test]
    fn every_attempt_ends_and_only_its_own_fence_promotes_it(
        words in prop::sample::subsequence(vec!["archive", "forced"], 0..=2),
        answers in prop::collection::vec((0..9_u8, 0..3_i64), 1..6),
    ) {
        let mut leader = Leader::new();
        std::iter::once("planned").chain(words.iter().copied()).for_each(|word| leader.set(word).unwrap());
        let mut has_seen_fence = false;
        for (choice, more) in answers.into_iter().cycle().take(2_000) {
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
                    let event = answer(&mut leader, &action, choice, more);
                    has_seen_fence |= matches!(event, Event::Followed(_)) && u32::from(choice) == TOKEN;
                    leader.now += Duration::from_secs(1);
                    leader.observe(event);
                }
            }
        }
        prop_assert!(false, "it never ends: {:?}", leader.failover);
    }
}
