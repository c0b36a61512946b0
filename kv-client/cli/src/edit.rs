//! `edit`: changes a value in the user's editor.
//!
//! The value is written only if no other client has changed the key meanwhile, and the edited file
//! is deleted only once the store has acknowledged the write. A conflict thus loses neither value.

mod draft;
mod editor;

use bytes::Bytes;
use kv_process::errln;
use kv_proto::etcdserverpb::{PutRequest, RangeRequest};
use kv_proto::mvccpb::KeyValue;

use self::{draft::Draft, editor::Editor};
use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    hint_command::shell_quote_path,
    interrupts::Interrupts,
    key_args::ABSENT_REVISION,
    put::{PutOutcome, put_if_unchanged},
    text::quoted,
    values::bytes_parser,
};

pub(crate) const EDIT_HELP: &str = "\
Runs $VISUAL, $EDITOR or vi. The key keeps its lease, and a missing key is created. The final newline is \
removed unless the old value had one. An empty file cancels the edit. If the key has changed meanwhile, \
nothing is written, your file is kept, and the exit code is 4.";

/// Arguments of `edit`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EditArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    pub(crate) key: Bytes,
}

impl Session {
    pub(crate) async fn edit(&self, args: &EditArgs) -> CommandResult {
        let editor = Editor::from_environment()?;
        let original = self.read_editable(&args.key).await?;

        // From here on, a signal must not end the command before it has said where the edits are.
        let mut interrupts = Interrupts::listen()?;
        let draft = Draft::create(&original.key, &original.value)?;
        let editor_result = editor.run(draft.path(), &mut interrupts).await;
        let value = draft.read_edited_value(&original.value)?;

        let is_unchanged = value == original.value;
        let is_empty = matches!(&value[..], b"" | b"\n" | b"\r\n");
        match editor_result {
            Err(failure) if is_unchanged => {
                // An editor that crashes may leave unsaved work in a file beside the draft.
                draft.remove_unless_recovery_files_exist();
                Err(failure)
            }
            Err(failure) => {
                self.print_draft_instructions(&draft, &original);
                Err(failure)
            }
            Ok(()) if is_unchanged => {
                draft.remove();
                errln!(
                    "the value is unchanged; if your editor is still open, add its --wait flag to the editor command"
                );
                Ok(Exit::Ok)
            }
            Ok(()) if is_empty => {
                draft.remove();
                Err(Failure::new(
                    Exit::Other,
                    "cancelled, because the file is empty",
                    "nothing was changed; use put with '' to store an empty value, or del to delete the key",
                ))
            }
            Ok(()) => self.store_draft(draft, &original, value).await,
        }
    }

    /// Reads the key, and rejects a binary value. A missing key is returned with an empty value.
    async fn read_editable(&self, key: &Bytes) -> Result<KeyValue, Failure> {
        let request = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let Some(kv) = self.client.range(request).await?.kvs.pop() else {
            errln!(
                "note: key {} does not exist; saving a value creates it",
                quoted(key)
            );
            return Ok(absent_key_value(key));
        };

        if str::from_utf8(&kv.value).is_ok_and(|text| !text.contains('\0')) {
            return Ok(kv);
        }

        Err(Failure::new(
            Exit::Other,
            format!(
                "the value of {} is binary, and a text editor could damage it",
                quoted(key)
            ),
            "nothing was changed; save it with `get --raw`, and write it back with `put --file`",
        ))
    }

    /// Writes the edited value if the key is still as in `original`. The key keeps its lease.
    async fn store_draft(&self, draft: Draft, original: &KeyValue, value: Bytes) -> CommandResult {
        let request = PutRequest {
            key: original.key.clone(),
            value,
            ignore_lease: original.lease != 0,
            ..PutRequest::default()
        };

        match put_if_unchanged(&self.client, request, original.mod_revision).await {
            Ok(PutOutcome::Written(response)) => {
                draft.remove();
                let has_prev_kv = false;
                self.show_put(&response, has_prev_kv)
            }
            Ok(PutOutcome::Conflict(current)) => {
                Err(self.report_edit_conflict(&draft, &original.key, current))
            }
            Err(error) => {
                // The printed `put` is safe even after an unknown outcome: if this write was
                // executed, the key has a new revision, and that `put` writes nothing.
                self.print_draft_instructions(&draft, original);
                Err(error.into())
            }
        }
    }

    /// Prints how to resolve a conflict, and returns the failure. `current` is the key as it is
    /// now, or `None` if it has been deleted.
    fn report_edit_conflict(
        &self,
        draft: &Draft,
        key: &Bytes,
        current: Option<KeyValue>,
    ) -> Failure {
        let (change, advice) = if let Some(other) = &current {
            // The command names the revision, so that it still reads the other version after the
            // user has stored the draft.
            let get_command = format!("get --raw --rev {}", other.mod_revision);
            errln!(
                "to read the other version: {}",
                self.hint_builder().key_command(&get_command, key)
            );
            (
                "changed",
                "merge the other version into your file, then store it",
            )
        } else {
            (
                "deleted",
                "storing your file creates the key again, without a lease",
            )
        };
        self.print_draft_instructions(draft, current.as_ref().unwrap_or(&absent_key_value(key)));

        Failure::new(
            Exit::CompareFailed,
            format!("key {} was {change} while you were editing it", quoted(key)),
            format!("nothing was written; {advice}"),
        )
    }

    /// Says where the edits are, and how to store them in place of exactly this version of the key.
    fn print_draft_instructions(&self, draft: &Draft, replaced: &KeyValue) {
        let file = shell_quote_path(draft.path());
        let mut put_command = match replaced.mod_revision {
            ABSENT_REVISION => format!("put --file {file} --if-absent"),
            revision => format!("put --file {file} --if-revision {revision}"),
        };
        if replaced.lease != 0 {
            put_command += " --ignore-lease";
        }

        errln!("your version is saved in {file}");
        errln!(
            "to store it: {}",
            self.hint_builder().key_command(&put_command, &replaced.key)
        );
    }
}

/// A placeholder for a key that does not exist.
fn absent_key_value(key: &Bytes) -> KeyValue {
    KeyValue {
        key: key.clone(),
        mod_revision: ABSENT_REVISION,
        ..KeyValue::default()
    }
}
