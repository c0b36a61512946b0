//! Recovers the damaged directory of a single node with `quorate salvage`, as an operator would.
//!
//! `salvage` makes a backup from whatever is still readable. A `SweepCluster` is the cluster on
//! which the disk tests try one fault after another. Its *ledger* holds the expected contents of
//! the store, by `Item`: a key, a lease or a user.

use std::collections::BTreeSet;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use super::fixture::{SweepCluster, binary_under_test, error_text, step_timeout};
use super::image::{DirImage, remove_path};
use super::ledger::{Item, read_all};
use super::{CaseResult, Outcome};

const EXIT_COMPLETE: i32 = 0;
const EXIT_PARTIAL: i32 = 3;

/// Salvages and restores the directory. Afterwards, only `damaged` keys may differ from the ledger,
/// and only if `salvage` has reported their loss.
pub(super) async fn salvage_and_verify(
    sweep_cluster: &mut SweepCluster,
    damaged: &BTreeSet<Item>,
) -> CaseResult<Outcome> {
    let data_dir = sweep_cluster.data_dir(0);
    let dir = sweep_cluster.cluster.dir();
    remove_path(&dir.join("salvaged.db"));

    let image_before = DirImage::capture(&data_dir);
    let (code, report) = run_quorate(
        dir,
        &["salvage", "n1", "--to=salvaged.db", "--write-out=json"],
        &[EXIT_COMPLETE, EXIT_PARTIAL],
    )
    .await?;
    if DirImage::capture(&data_dir) != image_before {
        return Err(error_text("salvage has changed the directory"));
    }

    remove_path(&data_dir);
    run_quorate(
        dir,
        &["snapshot", "restore", "salvaged.db", "--data-dir=n1"],
        &[EXIT_COMPLETE],
    )
    .await?;
    sweep_cluster.start(&[0]);
    sweep_cluster.wait_until_ready().await?;

    let actual = read_all(&sweep_cluster.long_timeout_client())
        .await
        .map_err(error_text)?;
    if code == EXIT_PARTIAL {
        // When the log is replayed, the deletion of a lost key deletes nothing and so does not
        // advance the revision. Later writes then get lower revisions than they had.
        sweep_cluster.ledger.forget_revisions();
    }

    let mismatches = sweep_cluster.ledger.differences(&actual);
    if mismatches.is_empty() {
        return Ok(Outcome::SalvagedAll);
    }
    if code == EXIT_COMPLETE {
        return Err(format!(
            "salvage reports no loss, but {mismatches:?} differ: {report:?}"
        ));
    }
    if !mismatches.is_subset(damaged) {
        return Err(format!(
            "salvage has lost the intact {:?}: {report:?}",
            &mismatches - damaged
        ));
    }

    let report: Value = serde_json::from_str(&report).map_err(error_text)?;
    if let Some(item) = mismatches
        .iter()
        .find(|item| !is_loss_reported(&report, item, actual.contains_key(item)))
    {
        return Err(format!("salvage does not list {item:?}: {report}"));
    }
    // Everything but the damaged records was recovered.
    Ok(Outcome::SalvagedRest)
}

/// Whether the report of `salvage` accounts for an item that differs from the ledger. A key that
/// was restored in a wrong state must be listed as doubtful. A missing key need not be listed if
/// the report says that the names of some lost keys are unknown. Leases and users must not differ.
fn is_loss_reported(report: &Value, item: &Item, is_restored: bool) -> bool {
    let Item::Key(key) = item else { return false };
    let is_listed_in = |list: &str| {
        report[list]
            .as_array()
            .unwrap()
            .contains(&BASE64_STANDARD.encode(key).into())
    };

    if is_restored {
        is_listed_in("doubtful")
    } else {
        is_listed_in("lost") || report["unnamed_keys"] == true
    }
}

/// Runs a command that must exit with one of `allowed_codes`. Returns the code and its stdout.
async fn run_quorate(
    dir: &Path,
    args: &[&str],
    allowed_codes: &[i32],
) -> CaseResult<(i32, String)> {
    let mut command = tokio::process::Command::new(binary_under_test());
    command
        .args(args)
        .current_dir(dir)
        .env_clear()
        .kill_on_drop(true);

    let output = tokio::time::timeout(step_timeout(), command.output()).await;
    let output = output.map_err(|_| format!("{args:?} hangs"))?.unwrap();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    match output.status.code() {
        Some(code) if allowed_codes.contains(&code) => Ok((code, report)),
        _ => Err(format!("{args:?} fails: {output:?}")),
    }
}
