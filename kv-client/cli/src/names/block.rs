//! `names block` and `names unblock`. A block is a key that every registration checks in its own
//! transaction.

use kv_names::{blocked_key, name_key};
use kv_process::plain::{escape_controls, escape_json_controls};
use serde_json::json;

use super::{
    changes::{ABSENT, Change, ChangeWriter},
    describe_similar_name, read_key,
    remove::removal_of,
};
use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    output::print,
};

impl Session {
    pub(super) async fn block_name(&self, name: &str, is_exact: bool) -> CommandResult {
        if !is_exact {
            self.refuse_unintended_block(name).await?;
        }

        let mut writer = ChangeWriter::new(self)?;
        let key = name_key(name);

        // The change has no effect if the name is registered or removed after the read.
        let mut was_registered = false;
        while writer.applied == 0 {
            let primary = read_key(&self.client, &key).await?;
            was_registered = primary.is_some();
            let change = match &primary {
                Some(primary) => removal_of(primary),
                None => Change::if_unchanged(&key, ABSENT),
            };
            let change = change.put(blocked_key(name), name.as_bytes().to_vec());
            writer.push(change).await?;
            writer.flush().await?;
        }

        if was_registered {
            writer.print_undo_hint("to undo this");
            self.print_block(name, "removed and blocked", &writer)
        } else {
            self.print_block(name, "blocked", &writer)
        }
    }

    /// Fails if the user evidently means other names than this one, which would stay listed.
    async fn refuse_unintended_block(&self, name: &str) -> Result<(), Failure> {
        let doubt = if name.contains('*') {
            Some("a block is not a pattern, so * is an ordinary character".to_owned())
        } else {
            describe_similar_name(&self.client, name).await?
        };

        match doubt {
            Some(doubt) if read_key(&self.client, &name_key(name)).await?.is_none() => {
                let hint = "nothing was changed; --exact blocks the name as it is typed";
                Err(Failure::new(Exit::Other, doubt, hint))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn unblock_name(&self, name: &str) -> CommandResult {
        let mut writer = ChangeWriter::new(self)?;
        let key = blocked_key(name);

        while writer.applied == 0 {
            let Some(block) = read_key(&self.client, &key).await? else {
                return Err(Failure::new(
                    Exit::NotFound,
                    format!("the name “{name}” is not blocked"),
                    "`names list --blocked` shows the blocked names",
                ));
            };
            let change = Change::if_unchanged(&key, block.mod_revision).delete([key.clone()]);
            writer.push(change).await?;
            writer.flush().await?;
        }
        self.print_block(name, "unblocked", &writer)
    }

    fn print_block(&self, name: &str, result: &str, writer: &ChangeWriter<'_>) -> CommandResult {
        print(if self.write_out == Some(WriteOut::Json) {
            let fields = json!({"name": name, "revision": writer.revisions.last()});
            escape_json_controls(&fields.to_string()) + "\n"
        } else {
            format!("{} {result}\n", escape_controls(name))
        })?;
        Ok(Exit::Ok)
    }
}
