//! `ls`, which summarizes large folders in a terminal, so that the keys of one application do not
//! hide all others. A folder is a key prefix that ends with a slash.
//!
//! Scripts get every key: nothing is summarized in a pipe, or if a format is chosen.

use std::io::IsTerminal;

use kv_process::errln;

use crate::{
    commands::{CommandResult, Session},
    exit::Exit,
    key_args::LsArgs,
    output::print,
};

/// A list of up to this many keys fits on a screen, and is printed in full.
const FULL_LISTING_KEYS_MAX: usize = 24;
/// In a longer list, a folder with more keys than this takes one line.
const EXPANDED_FOLDER_KEYS_MAX: usize = 10;

#[derive(Debug, PartialEq, Eq)]
enum ListingLine<'a> {
    Key(&'a [u8]),
    Folder { prefix: &'a [u8], key_count: usize },
}

impl Session {
    pub(super) async fn ls(&self, args: &LsArgs) -> CommandResult {
        let get = args.to_get_args();
        if self.write_out.is_some() || !std::io::stdout().is_terminal() {
            return self.get(&get).await;
        }

        let response = self.read_range(&get).await?;
        let keys: Vec<&[u8]> = response.kvs.iter().map(|kv| &kv.key[..]).collect();
        let lines = summarize(&keys);

        // Keys are printed as text, or in hexadecimal with `--hex`.
        let notation = self.global.notation();
        let text = lines.iter().map(|line| match line {
            ListingLine::Key(key) => format!("{}\n", notation.listed_key(key)),
            ListingLine::Folder { prefix, key_count } => {
                format!("{}  ({key_count} keys)\n", notation.listed_key(prefix))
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
    if keys.len() <= FULL_LISTING_KEYS_MAX {
        return keys.iter().copied().map(ListingLine::Key).collect();
    }

    // The keys are sorted, so a prefix of both the first and the last is a prefix of all.
    let byte_pairs = keys[0].iter().zip(keys[keys.len() - 1]);
    let common_prefix_len = byte_pairs.take_while(|(first, last)| first == last).count();

    // Group the keys by their first folder below the common prefix.
    let mut lines = Vec::new();
    for group in keys
        .chunk_by(|a, b| folder_prefix(a, common_prefix_len) == folder_prefix(b, common_prefix_len))
    {
        match folder_prefix(group[0], common_prefix_len) {
            Some(prefix) if group.len() > EXPANDED_FOLDER_KEYS_MAX => {
                lines.push(ListingLine::Folder {
                    prefix,
                    key_count: group.len(),
                })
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
            ListingLine::Folder {
                prefix: b"/jobs/",
                key_count: 30,
            },
            ListingLine::Key(b"/motto"),
            ListingLine::Key(b"/names/ada"),
        ];
        assert_eq!(summarize(&keys), expected);
        // Without the first 8 keys, the list just fits on a screen.
        assert_eq!(summarize(&keys[8..]).len(), FULL_LISTING_KEYS_MAX);
    }
}
