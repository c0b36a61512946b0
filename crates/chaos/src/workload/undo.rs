//! Undoes writes. Each undo is recorded in the history as the equivalent put or delete, so the
//! checkers compare its effect with what readers and watchers see.

use anyhow::{bail, ensure};
use kv_client::{Client, Error, Rewrite};
use quorate_checkers::history::{Answer, Keys, Outcome, Reply, Request};

use super::{Recorder, execute::execute};
use crate::{cluster::Node, harness_check::HarnessError};

/// Creates a key through one node, undoes that, and undoes the undo.
pub(crate) async fn put_and_undo(node: &Node, recorder: &Recorder) -> anyhow::Result<()> {
    let client = node.long_timeout_client()?;
    let client_id = recorder.next_client_id();
    let record_and_expect_ok = |start_ns, request, outcome: Outcome| {
        recorder.record(client_id, &node.name, start_ns, request, outcome.clone());
        match outcome {
            Outcome::Ok(response) => Ok(response),
            Outcome::Failed(error) => bail!("{error}"),
            Outcome::Unknown(error) => {
                // A `HarnessError` makes the check undecided, instead of counting as a violation.
                bail!(HarnessError(format!("the outcome is unknown: {error}")))
            }
        }
    };

    let key = format!("{}undo/{client_id}", recorder.prefix());
    let put = Request::Put {
        key: key.clone(),
        value: recorder.next_unique_id().to_string(),
        lease: None,
    };
    let delete = Request::Delete {
        keys: Keys::Key(key),
    };

    let start_ns = recorder.now_ns();
    let outcome = execute(&client, &put).await;
    let mut revision = record_and_expect_ok(start_ns, put.clone(), outcome)?.revision;

    // The first undo deletes the key, and the second restores it.
    for (equivalent_write, reply) in [(delete, Reply::Delete { deleted: 1 }), (put, Reply::Put)] {
        let start_ns = recorder.now_ns();
        let outcome = undo(&client, revision, reply).await?;
        revision = record_and_expect_ok(start_ns, equivalent_write, outcome)?.revision;
    }
    Ok(())
}

/// Undoes a revision that changed one key. On success, the outcome has `reply`, which is that of
/// the equivalent ordinary write.
async fn undo(client: &Client, revision: u64, reply: Reply) -> anyhow::Result<Outcome> {
    let force = false;
    // With the revision of a preview, the undo would change nothing if the key had been written
    // since.
    let previewed_revision = None;
    match client
        .rewrite(
            &Rewrite::undo(revision.cast_signed(), force),
            previewed_revision,
        )
        .await
    {
        Ok(report) => {
            ensure!(
                report.applied && report.changed() == 1,
                "the undo of one key reports {report:?}"
            );
            let revision = report.revision.cast_unsigned();
            Ok(Outcome::Ok(Answer { revision, reply }))
        }
        Err(Error::OutcomeUnknown { message }) => Ok(Outcome::Unknown(message)),
        Err(error) => Ok(Outcome::Failed(error.to_string())),
    }
}
