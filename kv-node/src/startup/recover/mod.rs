//! Recovers a cluster that lost its quorum for good: shows the state of the survivors' data
//! directories, and creates a new cluster from the best one. The nodes must be stopped.
//!
//! | file | contents |
//! | --- | --- |
//! | `survivor` | reads a data directory |
//! | `selection` | decides which one is the best, what may be lost, and when to refuse; no I/O |
//! | `rebuild` | creates the new member's data directory |
//! | this file | the command |
//!
//! The new cluster starts with one member, which gets the data of the best directory, including
//! every entry in its log. The cluster and the member have new IDs, and nodes of the old cluster
//! that return later are fenced (`cluster::fencing`). The survivors' directories are read as
//! `salvage` reads them, so no file in them changes.
//!
//! `recover` is a command of the node, because the client knows neither the log nor the store.

pub(crate) mod rebuild;
mod selection;
mod survivor;

use std::{
    collections::BTreeSet,
    io::{self, BufRead, IsTerminal},
    path::PathBuf,
    time::SystemTime,
};

use kv_backup::{BeginRestoreError, PendingRestore};
use kv_core::RevisionSkip;
use kv_process::{outln, output::print, plain::EscapeControls, private::make_new_files_private};

use rebuild::RebuildError;
use selection::{Objection, PossibleLoss, SurvivorSelection};
use survivor::{Survivor, SurvivorError};

/// Arguments of `recover`.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Data directories of the surviving members, whose nodes must be stopped
    #[arg(required = true, value_name = "DATA-DIR")]
    pub survivors: Vec<PathBuf>,
    /// Members that are permanently lost, by name or ID
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub lost: Vec<String>,
    /// Empty directory for the data of the new cluster's first member; without it, nothing is
    /// changed
    #[arg(long, value_name = "DIR")]
    pub into: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// Why no new cluster was created.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// This data directory cannot be read.
    #[error("{}", .0.display())]
    Survivor(PathBuf, #[source] SurvivorError),
    /// The arguments do not fit the cluster, or its quorum could come back.
    #[error(transparent)]
    Refused(#[from] Objection),
    /// The directory for the new member already contains something.
    #[error("{} is not empty: specify an empty directory, or one that does not exist, with --into", .0.display())]
    NotEmpty(PathBuf),
    /// The user cannot be asked.
    #[error(
        "there is no terminal to ask for confirmation: read what may be lost, then run it again with --yes"
    )]
    NoTerminal,
    /// The user has not confirmed.
    #[error("nothing was changed")]
    NotConfirmed,
    /// Standard input or output failed.
    #[error(transparent)]
    Terminal(#[from] io::Error),
    /// The directory for the new member cannot be created.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
}

/// What the user types to confirm.
const CONFIRMATION: &str = "recover";

/// Shows the state of the survivors and what may be lost. After confirmation, creates a new cluster
/// from the best one.
///
/// # Errors
/// When a directory cannot be read, a quorum could come back, or the new directory cannot be
/// created.
pub fn run(args: &Args) -> Result<(), RecoverError> {
    // Sets the umask, so that new files are accessible only to this user.
    make_new_files_private();

    let mut dirs = Vec::new();
    for path in &args.survivors {
        let survivor_dir = survivor::SurvivorDir::open(path)
            .map_err(|error| RecoverError::Survivor(path.clone(), error))?;
        print(format_survivor(&survivor_dir.survivor))?;
        dirs.push(survivor_dir);
    }

    let survivors: Vec<&Survivor> = dirs
        .iter()
        .map(|survivor_dir| &survivor_dir.survivor)
        .collect();
    let lost: BTreeSet<String> = args.lost.iter().cloned().collect();
    let SurvivorSelection { best_index, loss } = selection::select_best(&survivors, &lost)?;
    check_complete(&dirs[best_index])?;

    print(format!(
        "\n{}",
        format_possible_loss(survivors[best_index], &loss)
    ))?;
    let skip = choose_revision_skip(&dirs[best_index], &loss);
    if skip == RevisionSkip::CompactHistory {
        outln!(
            "Not kept: the history of the keys, because clients may know other writes by the revisions after {}. It stays in the old directory.",
            survivors[best_index].revision
        );
    }
    if dirs[best_index].replayed_store.origin().is_standby {
        outln!(
            "It was a standby, or the target of an unfinished migration: the cluster that accepted writes may have later ones."
        );
    }

    let Some(into) = &args.into else {
        outln!(
            "\nNothing was changed. To create a new cluster from it, specify an empty directory with --into."
        );
        return Ok(());
    };

    // Files that an interrupted restore or recovery has left behind may be overwritten.
    let has_files = std::fs::read_dir(into).is_ok_and(|mut entries| entries.next().is_some());
    if has_files && !PendingRestore::is_unfinished(into).unwrap_or(false) {
        return Err(RecoverError::NotEmpty(into.clone()));
    }
    if !args.yes {
        prompt_for_confirmation()?;
    }

    let pending_restore = PendingRestore::begin(into).map_err(|error| match error {
        BeginRestoreError::NotEmpty => RecoverError::NotEmpty(into.clone()),
        error => RebuildError::TargetDir(into.clone(), error).into(),
    })?;
    let member = rebuild::rebuild(&dirs[best_index], skip, into, pending_restore)?;

    outln!(
        "\nCreated member {name} ({id:x}) of the new cluster {cluster:x} in {dir}, at revision {revision}.\n\
         It continues at a much higher revision, so that none is used twice.\n\
         Start it there with the flags of {name}. Move the data directories of all other nodes aside and let them join it\n\
         (--join, or `quorate member add` with --initial-cluster).\n\
         Do not start them with their old data: a majority of them serves the old cluster until it reaches the new one at a member's old address.",
        name = EscapeControls(&member.name),
        id = member.node_id,
        cluster = member.cluster_id,
        dir = into.display(),
        revision = member.revision,
    );
    Ok(())
}

/// The history is kept unless its end may be wrong: the other members could have replaced the
/// entries that the survivor did not know to be committed. A watcher that has seen their writes
/// must not resume at the same revisions.
fn choose_revision_skip(best: &survivor::SurvivorDir, loss: &PossibleLoss) -> RevisionSkip {
    let has_uncommitted_writes = best.replayed_store.revision() > best.survivor.revision;
    if has_uncommitted_writes && !loss.quorum_without_survivors.is_empty() {
        RevisionSkip::CompactHistory
    } else {
        RevisionSkip::KeepHistory
    }
}

/// Refuses a survivor whose cluster was interrupted while it copied a backup of another cluster.
/// Its data is in a state that the other cluster never had.
fn check_complete(best: &survivor::SurvivorDir) -> Result<(), RecoverError> {
    let Some(why) = best.replayed_store.origin().incomplete else {
        return Ok(());
    };

    let path = best.survivor.path.clone();
    Err(RecoverError::Survivor(
        path.clone(),
        SurvivorError::Damaged { path, why },
    ))
}

fn prompt_for_confirmation() -> Result<(), RecoverError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(RecoverError::NoTerminal);
    }

    print(format!("\nType {CONFIRMATION:?} to continue: "))?;
    let mut input = String::new();
    stdin.lock().read_line(&mut input)?;
    if input.trim() != CONFIRMATION {
        return Err(RecoverError::NotConfirmed);
    }
    Ok(())
}

/// Describes the state of a survivor to the operator.
fn format_survivor(survivor: &Survivor) -> String {
    let Survivor {
        path,
        name,
        node_id,
        cluster_id,
        term,
        last_position,
        applied_index,
        is_fenced: _,
        log_summary: _,
        revision,
        last_written_at,
        voter_sets,
        members,
    } = survivor;

    let voters: Vec<String> = voter_sets
        .iter()
        .map(|ids| survivor.member_names(ids).join(" "))
        .collect();
    let learner_ids: BTreeSet<u64> = members
        .keys()
        .copied()
        .filter(|id| !voter_sets.iter().any(|ids| ids.contains(id)))
        .collect();
    let mut learners = survivor.member_names(&learner_ids).join(" ");
    if !learners.is_empty() {
        learners.insert_str(0, "; learners: ");
    }

    let age_s = SystemTime::now()
        .duration_since(*last_written_at)
        .unwrap_or_default()
        .as_secs();
    format!(
        "{path}\n  member {name} ({node_id:x}) of cluster {cluster_id:x}\n  term {term}; log up to entry {last_index} of term {last_term}, last written {age_s} s ago\n  \
         applied up to entry {applied_index}, revision {revision}\n  voters: {voters}{learners}\n",
        path = path.display(),
        name = EscapeControls(name),
        last_index = last_position.index,
        last_term = last_position.term,
        voters = voters.join(" → "),
    )
}

fn format_possible_loss(best: &Survivor, loss: &PossibleLoss) -> String {
    let mut text = format!(
        "The best survivor is {} ({}).\n\
         Kept: every write in its log, up to entry {}.\n",
        EscapeControls(&best.name),
        best.path.display(),
        best.last_position.index
    );

    if loss.possibly_unacknowledged_entries > 0 {
        text += &format!(
            "Possibly more than was acknowledged: the last {} of these entries may never have been acknowledged to a client.\n",
            loss.possibly_unacknowledged_entries
        );
    }

    if loss.quorum_without_survivors.is_empty() {
        text += "Lost: nothing that was acknowledged.\n";
    } else {
        text += &format!(
            "Lost: writes after its last entry that {} may have acknowledged without it. Their number cannot be determined.\n",
            loss.quorum_without_survivors.join(", ")
        );
    }

    if !loss.unchecked_voters.is_empty() {
        text += &format!(
            "Not checked: {}. If one of them still has its data, add its directory: it may contain more writes.\n",
            loss.unchecked_voters.join(", ")
        );
    }

    text
}
