//! Recovers a cluster that lost its quorum for good: shows the state of the survivors' data
//! directories, and creates a new cluster from the best one. The nodes must be stopped.
//! | file | contents |
//! | --- | --- |
//! | `survivor` | reads a data directory |
//! | `verdict` | decides which one is the best, what may be lost, and when to refuse; no I/O |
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
mod survivor;
mod verdict;

use std::{
    collections::BTreeSet,
    io::{self, BufRead, IsTerminal},
    path::PathBuf,
    time::SystemTime,
};

use kv_backup::internals::{BeginRestoreError, PendingRestore};
use kv_process::{
    outln,
    output::print,
    plain::{Plain, plain},
    private,
};

use rebuild::RebuildError;
use survivor::{Survivor, SurvivorError};
use verdict::{Loss, Objection, Verdict};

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
#[non_exhaustive]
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
    private::keep_all();
    let mut held = Vec::new();
    for path in &args.survivors {
        let opened = survivor::Opened::open(path)
            .map_err(|error| RecoverError::Survivor(path.clone(), error))?;
        print(describe(&opened.survivor))?;
        held.push(opened);
    }
    let survivors: Vec<&Survivor> = held.iter().map(|opened| &opened.survivor).collect();
    let lost: BTreeSet<String> = args.lost.iter().cloned().collect();
    let Verdict { best, loss } = verdict::judge(&survivors, &lost)?;
    check_complete(&held[best])?;
    print(format!("\n{}", explain(survivors[best], &loss)))?;
    if held[best].data.origin().is_standby {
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
    let has_files = std::fs::read_dir(into).is_ok_and(|mut entries| entries.next().is_some());
    if has_files && !PendingRestore::is_marked(into).unwrap_or(false) {
        return Err(RecoverError::NotEmpty(into.clone()));
    }
    if !args.yes {
        confirm()?;
    }
    let unfinished = PendingRestore::begin(into).map_err(|error| match error {
        BeginRestoreError::NotEmpty => RecoverError::NotEmpty(into.clone()),
        error => RebuildError::Into(into.clone(), error).into(),
    })?;
    let made = rebuild::rebuild(&held[best], into, unfinished)?;
    outln!(
        "\nCreated member {name} ({id:x}) of the new cluster {cluster:x} in {dir}, at revision {revision}.\n\
         Start it there with the flags of {name}. Move the data directories of all other nodes aside and let them join it\n\
         (--join, or `quorate member add` with --initial-cluster).\n\
         Do not start them with their old data: a majority of them serves the old cluster until it reaches the new one at a member's old address.",
        name = Plain(&made.name),
        id = made.node_id,
        cluster = made.cluster_id,
        dir = into.display(),
        revision = made.revision,
    );
    Ok(())
}

/// A cluster that was interrupted while it copied a backup has a state that its source never had.
fn check_complete(best: &survivor::Opened) -> Result<(), RecoverError> {
    let Some(why) = best.data.origin().incomplete else {
        return Ok(());
    };
    let path = best.survivor.path.clone();
    Err(RecoverError::Survivor(
        path.clone(),
        SurvivorError::Damaged { path, why },
    ))
}

fn confirm() -> Result<(), RecoverError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(RecoverError::NoTerminal);
    }
    print(format!("\nType {CONFIRMATION:?} to continue: "))?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer)?;
    if answer.trim() != CONFIRMATION {
        return Err(RecoverError::NotConfirmed);
    }
    Ok(())
}

fn describe(survivor: &Survivor) -> String {
    let Survivor {
        path,
        name,
        node_id,
        cluster_id,
        term,
        last,
        applied,
        is_fenced: _,
        log: _,
        revision,
        written,
        configs,
        members,
    } = survivor;
    let names = |ids: &mut dyn Iterator<Item = &u64>| {
        let name = |id: &u64| match members.get(id) {
            Some(member) if member.is_started() => plain(&member.name),
            _ => format!("{id:x}"),
        };
        let mut names: Vec<String> = ids.map(name).collect();
        names.sort();
        names.join(" ")
    };
    let voters: Vec<String> = configs
        .iter()
        .map(|config| names(&mut config.iter()))
        .collect();
    let votes = |id: &&u64| configs.iter().any(|config| config.contains(*id));
    let learners = match names(&mut members.keys().filter(|id| !votes(id))) {
        none if none.is_empty() => none,
        learners => format!("; learners: {learners}"),
    };
    let ago = SystemTime::now()
        .duration_since(*written)
        .unwrap_or_default()
        .as_secs();
    format!(
        "{path}\n  member {name} ({node_id:x}) of cluster {cluster_id:x}\n  term {term}; log up to entry {last_index} of term {last_term}, last written {ago} s ago\n  \
         applied up to entry {applied}, revision {revision}\n  voters: {voters}{learners}\n",
        path = path.display(),
        name = Plain(name),
        last_index = last.index,
        last_term = last.term,
        voters = voters.join(" → "),
    )
}

fn explain(best: &Survivor, loss: &Loss) -> String {
    let mut text = format!(
        "The best survivor is {} ({}).\n\
         Kept: every write in its log, up to entry {}.\n",
        Plain(&best.name),
        best.path.display(),
        best.last.index
    );
    if loss.unacknowledged > 0 {
        text += &format!(
            "Possibly more than was acknowledged: the last {} of these entries may never have been acknowledged to a client.\n",
            loss.unacknowledged
        );
    }
    if loss.deciders.is_empty() {
        text += "Lost: nothing that was acknowledged.\n";
    } else {
        text += &format!(
            "Lost: writes after its last entry that {} may have acknowledged without it. Their number cannot be determined.\n",
            loss.deciders.join(", ")
        );
    }
    if !loss.unseen.is_empty() {
        text += &format!(
            "Not checked: {}. If one of them still has its data, add its directory: it may contain more writes.\n",
            loss.unseen.join(", ")
        );
    }
    text
}
