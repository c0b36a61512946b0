//! `names`: lists, removes and blocks the names that the web app has registered.
//!
//! The commands work on the store's keys, so they need no web app. `crates/names` describes the
//! keys: each name has a primary key, and a row in each of two indexes.

mod block;
mod changes;
mod leftovers;
mod list;
mod remove;
mod selection;

use clap::Subcommand;
use kv_client::Client;
use kv_names::{Name, comparison_key, name_key};
use kv_proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue};

use self::{
    list::{ExportArgs, ListArgs},
    remove::RemoveArgs,
};
use crate::{
    commands::{CommandResult, Session},
    exit::Failure,
};

/// A keyboard's apostrophe, and the one that phones put in its place.
const APOSTROPHES: [char; 2] = ['\'', '’'];

/// The subcommands of `names`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum NamesCommand {
    /// List the names with their times, in alphabetical order
    List(ListArgs),
    /// Print the names as CSV, or with -w json as JSON
    #[command(after_help = list::EXPORT_HELP)]
    Export(ExportArgs),
    /// Remove one name, or all that match a time range or a pattern
    #[command(after_help = remove::HELP)]
    Remove(RemoveArgs),
    /// Keep a name from being registered, and remove it if it is
    Block {
        /// The name, in any case; after -- if it begins with a dash
        #[arg(required = true)]
        name: Vec<String>,
        /// Block this very name, although it contains * or resembles a registered one
        #[arg(long)]
        exact: bool,
    },
    /// Allow a blocked name again
    Unblock {
        /// The name, in any case; after -- if it begins with a dash
        #[arg(required = true)]
        name: Vec<String>,
    },
}

impl Session {
    pub(crate) async fn run_names_command(&self, command: &NamesCommand) -> CommandResult {
        self.check_report_format()?;

        match command {
            NamesCommand::List(args) => Box::pin(self.list_names(args)).await,
            NamesCommand::Export(args) => Box::pin(self.export_names(args)).await,
            NamesCommand::Remove(args) => Box::pin(self.remove_names(args)).await,
            NamesCommand::Block { name, exact } => {
                Box::pin(self.block_name(&typed_name(name)?, *exact)).await
            }
            NamesCommand::Unblock { name } => Box::pin(self.unblock_name(&typed_name(name)?)).await,
        }
    }
}

/// The name that some arguments spell, cleaned up as the form does it. The words of a name need no
/// quotes around them.
fn typed_name(words: &[String]) -> Result<String, Failure> {
    let text = words.join(" ");
    // A text that the form rejects may still have a key, if another program has written it.
    let name = Name::parse(&text).map_or(text, |name| name.display_name().to_owned());

    if comparison_key(&name).is_empty() {
        return Err(Failure::usage("the name is empty", "nothing was sent"));
    }
    Ok(name)
}

/// Describes a registered name that differs only in its apostrophes, which look alike in a
/// terminal.
async fn describe_similar_name(client: &Client, name: &str) -> Result<Option<String>, Failure> {
    for apostrophe in APOSTROPHES {
        let variant = name.replace(APOSTROPHES, apostrophe.encode_utf8(&mut [0; 4]));
        if variant != name && read_key(client, &name_key(&variant)).await?.is_some() {
            return Ok(Some(format!(
                "“{variant}” is registered, which has another kind of apostrophe"
            )));
        }
    }
    Ok(None)
}

async fn read_key(client: &Client, key: &str) -> Result<Option<KeyValue>, Failure> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    };
    Ok(client.range(request).await?.kvs.pop())
}
