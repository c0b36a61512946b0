//! Recovers the damaged directory of a single node with `quorate salvage`, as an operator would.

use std::collections::BTreeSet;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use super::image::{Image, remove};
use super::ledger::{Item, read_all};
use super::rig::{Rig, binary, step_timeout, text};
use super::{Outcome, Verdict};

const WHOLE: i32 = 0;
const PARTIAL: i32 = 3;

/// Salvages and restores the directory. Only damaged keys may differ then, and only if `salvage`
/// has said so.
pub(super) async fn check(rig: &mut Rig, damaged: &BTreeSet<Item>) -> Verdict<Outcome> {
    let data = rig.data_dir(0);
    let dir = rig.cluster.dir();
    remove(&dir.join("salvaged.db"));
    let before = Image::of(&data);
    let (code, report) = quorate(
        dir,
        &["salvage", "n1", "--to=salvaged.db", "--write-out=json"],
        &[WHOLE, PARTIAL],
    )
    .await?;
    if Image::of(&data) != before {
        return Err(text("salvage has changed the directory"));
    }
    remove(&data);
    quorate(
        dir,
        &["snapshot", "restore", "salvaged.db", "--data-dir=n1"],
        &[0],
    )
    .await?;
    rig.start(&[0]);
    rig.ready().await?;
    let seen = read_all(&rig.long_timeout_client()).await.map_err(text)?;
    if code == PARTIAL {
        // Replayed from the log, the deletion of a lost key takes no revision, so later writes get
        // lower ones.
        rig.ledger.forget_revisions();
    }
    let wrong = rig.ledger.differences(&seen);
    if wrong.is_empty() {
        return Ok(Outcome::SalvagedAll);
    }
    if code == WHOLE {
        return Err(format!(
            "salvage reports no loss, but {wrong:?} differ: {report:?}"
        ));
    }
    if !wrong.is_subset(damaged) {
        return Err(format!(
            "salvage has lost the intact {:?}: {report:?}",
            &wrong - damaged
        ));
    }
    let report: Value = serde_json::from_str(&report).map_err(text)?;
    if let Some(item) = wrong
        .iter()
        .find(|item| !admits(&report, item, seen.contains_key(item)))
    {
        return Err(format!("salvage does not list {item:?}: {report}"));
    }
    Ok(Outcome::SalvagedRest)
}

/// The name of a key may be lost with it, but one that comes back with an earlier value can be
/// named.
fn admits(report: &Value, item: &Item, is_restored: bool) -> bool {
    let Item::Key(key) = item else { return false };
    let is_in = |list: &str| {
        report[list]
            .as_array()
            .unwrap()
            .contains(&BASE64_STANDARD.encode(key).into())
    };
    if is_restored {
        is_in("doubtful")
    } else {
        is_in("lost") || report["unnamed_keys"] == true
    }
}

/// Runs a command that must end with one of the codes. Returns the code and the output.
async fn quorate(dir: &Path, args: &[&str], codes: &[i32]) -> Verdict<(i32, String)> {
    let mut command = tokio::process::Command::new(binary());
    command
        .args(args)
        .current_dir(dir)
        .env_clear()
        .kill_on_drop(true);
    let output = tokio::time::timeout(step_timeout(), command.output()).await;
    let output = output.map_err(|_| format!("{args:?} hangs"))?.unwrap();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    match output.status.code() {
        Some(code) if codes.contains(&code) => Ok((code, report)),
        _ => Err(format!("{args:?} fails: {output:?}")),
    }
}
