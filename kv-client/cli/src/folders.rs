//! `ls`, which summarizes large folders in a terminal, so that the keys of one program do not bury
//! all others.
//!
//! Scripts get every key: nothing is summarized in a pipe, or if a format is chosen.

use std::io::IsTerminal;

use kv_process::errln;

use crate::{
    commands::{CommandResult, Session},
    exit::Exit,
    key_args::{GetExtra, LsArgs},
    output::print,
};

/// A list of up to this many keys fits on a screen, and is printed in full.
const SCREEN_KEYS: usize = 24;
/// In a longer list, a folder with more keys than this takes one line.
const FOLDER_KEYS: usize = 10;

#[derive(Debug, PartialEq, Eq)]
enum ListingLine<'a> {
    Key(&'a [u8]),
    /// A prefix that ends with a slash, and the number of its keys.
    Folder(&'a [u8], usize),
}

impl Session {
    pub(super) async fn ls(&self, args: &LsArgs) -> CommandResult {
        // `ls` is a `get` without any of the additional flags in `GetExtra`.
        let get = args.to_get_args();
        if self.write_out.is_some() || !std::io::stdout().is_terminal() {
            return self.get(&get, GetExtra::NONE).await;
        }

        let response = self.read_range(&get.range, GetExtra::NONE).await?;
        let keys: Vec<&[u8]> = response.kvs.iter().map(|kv| &kv.key[..]).collect();
        let lines = summarize(&keys);

        // How the global flags ask for keys to be printed.
        let notation = self.global.notation();
        let text = lines.iter().map(|line| match line {
            ListingLine::Key(key) => format!("{}\n", notation.key(key)),
            ListingLine::Folder(prefix, count) => {
                format!("{}  ({count} keys)\n", notation.key(prefix))
            }
        });
        print(text.collect::<String>())?;

        if lines.len() < keys.len() {
            errln!(
                "Large folders are summarized. Pass one to ls, or add -w simple to list every key."
            );
        }
        Ok(Exit::Ok)
    }
}

/// The lines for sorted keys. A folder that contains all of them is never reduced to one line.
fn summarize<'a>(keys: &[&'a [u8]]) -> Vec<ListingLine<'a>> {
    if keys.len() <= SCREEN_KEYS {
        return keys.iter().copied().map(ListingLine::Key).collect();
    }

    // The keys are sorted, so a prefix of both the first and the last is a prefix of all.
    let pairs = keys[0].iter().zip(keys[keys.len() - 1]);
    let common_prefix_len = pairs.take_while(|(first, last)| first == last).count();

    let mut lines = Vec::new();
    for group in keys
        .chunk_by(|a, b| folder_prefix(a, common_prefix_len) == folder_prefix(b, common_prefix_len))
    {
        match folder_prefix(group[0], common_prefix_len) {
            Some(folder) if group.len() > FOLDER_KEYS => {
                lines.push(ListingLine::Folder(folder, group.len()))
            }
            _ => lines.extend(group.iter().copied().map(ListingLine::Key)),
        }
    }
    lines
}

/// The key up to and including its first slash at or after `start`.
fn folder_prefix(key: &[u8], start: usize) -> Option<&[u8]> {
    let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
    Some(&key[..=start + slash])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_folder_is_summarized_only_in_long_mixed_listing() {
        let many: Vec<String> = (10..40).map(|number| format!("/jobs/{number}")).collect();
        let mut keys: Vec<&[u8]> = many.iter().map(String::as_bytes).collect();
        assert_eq!(summarize(&keys).len(), 30);

        keys.extend([&b"/motto"[..], b"/names/ada"]);
        let expected = [
            ListingLine::Folder(b"/jobs/", 30),
            ListingLine::Key(b"/motto"),
            ListingLine::Key(b"/names/ada"),
        ];
        assert_eq!(summarize(&keys), expected);
        // Without the first 8 keys, the list just fits on a screen.
        assert_eq!(summarize(&keys[8..]).len(), SCREEN_KEYS);
    }
}
