//! Corrupts files. A cluster of three repairs itself. A single node serves the intact records, or
//! refuses to run and needs `salvage`. No node may return wrong data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::harm::{Harm, damaged_keys, stored_keys};
use super::image::{kind_of, value_files};
use super::ledger::{Item, read_keys, read_leases_and_users};
use super::prepared::{Base, Bench};
use super::rig::{Rig, text};
use super::{Outcome, Verdict, draw, salvage};

pub(super) const VALUES: &str = "store/generation-N/values/N.values";
pub(super) const LOG: &str = "wal/N.wal";

/// The state of the nodes when the damage happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum When {
    Stopped,
    Killed,
    Running,
}

pub(super) struct Damage {
    pub(super) when: When,
    /// For the first members, a kind of file and what happens to it.
    pub(super) harms: Vec<(String, Harm)>,
}

impl Damage {
    pub(super) fn new(when: When, harms: &[(&str, Harm)]) -> Damage {
        let harms = harms.iter().map(|(kind, harm)| ((*kind).to_owned(), *harm));
        Damage {
            when,
            harms: harms.collect(),
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let harms: Vec<_> = self
            .harms
            .iter()
            .map(|(kind, harm)| format!("{kind} {harm:?}"))
            .collect();
        f.write_str(&harms.join(", "))
    }
}

/// Whether the loss of a file or directory is one of values. Everything else in the store has a
/// second copy.
fn has_values(kind: &str) -> bool {
    VALUES.starts_with(kind)
}

/// Each harm for each kind of file and directory that the nodes have.
pub(super) async fn cases(bench: &mut Bench, when: When) -> Verdict<Vec<Damage>> {
    let prepared = bench.prepared(Base::Stopped).await?;
    let image = &prepared.images[0];
    let is_single = prepared.images.len() == 1;
    let kinds: BTreeMap<_, _> = image
        .paths()
        .iter()
        .map(|path| (kind_of(path), image.is_directory(path)))
        .collect();
    let mut singles = Vec::new();
    for (kind, is_directory) in &kinds {
        // After a kill, a single node's log has the only copy of the last writes, and
        // `damaged_keys` cannot name those.
        let is_swept = match when {
            When::Stopped => true,
            When::Killed => !is_single || kind.starts_with("store"),
            When::Running => kind.starts_with("store"),
        };
        let leaves_nothing = is_single && "store/generation-N".starts_with(kind);
        if is_swept && !leaves_nothing {
            singles.extend(
                harms(kind, *is_directory, when)
                    .into_iter()
                    .map(|harm| (kind.as_str(), harm)),
            );
        }
    }
    let mut cases: Vec<_> = singles
        .iter()
        .map(|one| Damage::new(when, &[*one]))
        .collect();
    if !is_single {
        for (kind, harm) in singles
            .into_iter()
            .filter(|(kind, _)| kind.starts_with("store"))
        {
            // Whatever the first member loses, the other two have a good copy between them.
            let number = draw((kind, format!("{harm:?}"))) % 6;
            cases.push(Damage::new(
                when,
                &[
                    (kind, harm),
                    (VALUES, Harm::Value(6 + number)),
                    (VALUES, Harm::Value(9 + number)),
                ],
            ));
            if !has_values(kind) {
                cases.push(Damage::new(when, &[(kind, harm); 3]));
            }
        }
    }
    Ok(cases)
}

fn harms(kind: &str, is_directory: bool, when: When) -> Vec<Harm> {
    let mut harms = Vec::new();
    let is_mark = kind.ends_with("LOCK") || kind.ends_with("COMPLETE");
    if when != When::Running {
        harms.push(Harm::Missing);
        if !is_mark {
            harms.extend([Harm::Empty, Harm::Older]);
        }
    }
    if !is_directory && !is_mark {
        harms.extend([
            Harm::Truncated(500),
            Harm::Truncated(999),
            Harm::Bit(0),
            Harm::Bit(999),
        ]);
        harms.extend((0..4).map(|quarter| Harm::Bit(250 * quarter + draw((kind, quarter)) % 250)));
    }
    if [VALUES, LOG].contains(&kind) {
        harms.push(Harm::Value(12));
    }
    harms
}

pub(super) async fn run(bench: &mut Bench, damage: &Damage) -> Verdict<Outcome> {
    let older = bench.prepared(Base::Older).await?;
    bench
        .reset(if damage.when == When::Killed {
            Base::Killed
        } else {
            Base::Stopped
        })
        .await?;
    let rig = &mut bench.rig;
    let before = value_files(&rig.data_dir(0));
    if damage.when == When::Running {
        rig.start(&rig.all());
        rig.ready().await?;
    }
    for (at, (kind, harm)) in damage.harms.iter().enumerate() {
        if !harm.apply(&rig.data_dir(at), kind, &older.images[at], &rig.ledger) {
            return Ok(Outcome::NotReached);
        }
    }
    let kind = &damage.harms[0].0;
    if rig.all().len() > 1 {
        return Box::pin(heals(rig, kind)).await;
    }
    let after = value_files(&rig.data_dir(0));
    let mut damaged = BTreeSet::new();
    if has_values(kind) {
        damaged = damaged_keys(&rig.ledger, &before, &after);
    }
    let stored = stored_keys(&rig.ledger, &after);
    Box::pin(keeps_the_rest(rig, kind, &damaged, &stored)).await
}

/// The second start shows that the repair lasts.
async fn heals(rig: &mut Rig, kind: &str) -> Verdict<Outcome> {
    for _ in 0..2 {
        rig.start(&rig.all());
        let verdict = rig.verify().await;
        // A member without its log or identity may refuse to run: it could contradict votes and
        // acknowledgements that it lost.
        if !kind.starts_with("store") && rig.cluster.running() == [1, 2] {
            return rig.verify().await.map(|()| Outcome::MemberRefuses);
        }
        verdict?;
        rig.kill(&rig.all());
    }
    Ok(Outcome::Whole)
}

async fn keeps_the_rest(
    rig: &mut Rig,
    kind: &str,
    damaged: &BTreeSet<Item>,
    stored: &BTreeSet<String>,
) -> Verdict<Outcome> {
    let mut served = None;
    // A supervisor starts it again, whatever has happened.
    for _ in 0..2 {
        rig.start(&[0]);
        served = serves(rig, damaged).await?;
        rig.kill(&[0]);
    }
    if served == Some(Outcome::Whole) {
        rig.start(&[0]);
        rig.ready().await?;
        return rig.write(1).await.map(|()| Outcome::Whole);
    }
    let left = stored_keys(&rig.ledger, &value_files(&rig.data_dir(0)));
    if !left.is_superset(stored) {
        return Err(format!(
            "DESTROYED {} of {} values",
            stored.difference(&left).count(),
            stored.len()
        ));
    }
    if served.is_none() {
        let log = rig.cluster.nodes[0].log();
        let reason = log.lines().last().unwrap_or_default();
        if kind.starts_with("store") && !has_values(kind) {
            return Err(format!("refuses although there is a second copy: {reason}"));
        }
        if !log.contains("quorate salvage") {
            return Err(format!("refuses without naming salvage: {reason}"));
        }
    }
    let salvaged = salvage::check(rig, damaged).await?;
    Ok(served.unwrap_or(salvaged))
}

/// Reads key by key from a single node. `None` if it exits.
async fn serves(rig: &mut Rig, damaged: &BTreeSet<Item>) -> Verdict<Option<Outcome>> {
    let client = rig.cluster.client();
    let read = async |rig: &mut Rig| {
        let mut seen = read_leases_and_users(&client).await.map_err(text)?;
        let mut unreadable = BTreeSet::new();
        for (key, _) in rig.ledger.keys() {
            let item = Item::Key(key.to_owned());
            match read_keys(&client, key, "").await {
                Ok(found) => seen.extend(found),
                Err(_) if damaged.contains(&item) => unreadable.extend([item]),
                Err(error) => return Err(format!("{key}: {error}")),
            }
        }
        Ok((seen, unreadable))
    };
    let answers = async {
        rig.ready().await?;
        rig.until("the intact keys", read).await
    };
    let (seen, unreadable) = match Box::pin(answers).await {
        Err(_) if !rig.is_alive(0) => return Ok(None),
        answers => answers?,
    };
    let wrong = &rig.ledger.differences(&seen) - &unreadable;
    if !wrong.is_empty() {
        return Err(format!("WRONG ANSWER for {wrong:?}"));
    }
    Ok(Some(if unreadable.is_empty() {
        Outcome::Whole
    } else {
        Outcome::ServesRest
    }))
}
