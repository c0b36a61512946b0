//! Snapshots of what users can rely on, such as flags, routes and metrics, so that every change
//! shows in a diff. See tests/system/surface/README.md.

mod command_line;

use std::collections::BTreeSet;

pub use command_line::{command_line, command_line_with_shared_flags, global_flags};

/// The snapshots of all packages are in one directory, so that they can be reviewed together.
const SNAPSHOT_DIR: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../system/surface/snapshots"
);

/// Things that users can rely on, each as one line of text.
pub type Entries = BTreeSet<String>;

/// Asserts that the snapshot `name` has exactly these entries.
pub fn assert_snapshot(name: &str, entries: &Entries) {
    let text = Vec::from_iter(entries.iter().map(String::as_str)).join("\n");
    insta::with_settings!({
        description => "If users are meant to see this change, run scripts/surface.",
        snapshot_path => SNAPSHOT_DIR,
        prepend_module_to_snapshot => false,
        omit_expression => true,
    }, {
        insta::assert_snapshot!(name, text);
    });
}
