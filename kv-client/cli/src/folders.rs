//! `ls`, which summarizes large folders in a terminal, so that the keys of one program do not bury
//! all others.
//!
//! Scripts get every key: nothing is summarized in a pipe, or if a format is chosen.

use std::io::IsTerminal;

use kv_process::errln;

use crate::{
    commands::{Outcome, Session},
    exit::Exit,
    key_args::{GetExtra, LsArgs},
    output::print,
};

/// A list of up to this many keys fits on a screen, and is printed in full.
const SCREEN_KEYS: usize = 24;
/// In a longer list, a folder with more keys than this takes one line.
const FOLDER_KEYS: usize = 10;

#[derive(Debug, PartialEq, Eq)]
enum Line<'a> {
    Key(&'a [u8]),
    /// A prefix that ends with a slash, and the number of its keys.
    Folder(&'a [u8], usize),
}

impl Session {
    pub(super) async fn ls(&self, args: &LsArgs) -> Outcome {
        let get = args.get();
        if self.write_out.is_some() || !std::io::stdout().is_terminal() {
            return self.get(&get, GetExtra::NONE).await;
        }

        let answer = self.read(&get.range, GetExtra::NONE).await?;
        let keys: Vec<&[u8]> = answer.kvs.iter().map(|kv| &kv.key[..]).collect();
        let lines = summarize(&keys);

        let notation = self.global.notation();
        let text = lines.iter().map(|line| match line {
            Line::Key(key) => format!("{}\n", notation.key(key)),
            Line::Folder(prefix, count) => format!("{}  ({count} keys)\n", notation.key(prefix)),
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

/// The lines for sorted keys. A folder that contains all of them is always opened.
fn summarize<'a>(keys: &[&'a [u8]]) -> Vec<Line<'a>> {
    if keys.len() <= SCREEN_KEYS {
        return keys.iter().copied().map(Line::Key).collect();
    }

    let pairs = keys[0].iter().zip(keys[keys.len() - 1]);
    let shared = pairs.take_while(|(first, last)| first == last).count();

    let mut lines = Vec::new();
    for group in keys.chunk_by(|a, b| folder_of(a, shared) == folder_of(b, shared)) {
        match folder_of(group[0], shared) {
            Some(folder) if group.len() > FOLDER_KEYS => {
                lines.push(Line::Folder(folder, group.len()))
            }
            _ => lines.extend(group.iter().copied().map(Line::Key)),
        }
    }
    lines
}

/// The key up to and including its first slash at or after `start`.
fn folder_of(key: &[u8], start: usize) -> Option<&[u8]> {
    let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
    Some(&key[..=start + slash])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_folder_beside_other_keys_of_a_long_list_is_summarized() {
        let many: Vec<String> = (10..40).map(|number| format!("/jobs/{number}")).collect();
        let mut keys: Vec<&[u8]> = many.iter().map(String::as_bytes).collect();
        assert_eq!(summarize(&keys).len(), 30);

        keys.extend([&b"/motto"[..], b"/names/ada"]);
        let expected = [
            Line::Folder(b"/jobs/", 30),
            Line::Key(b"/motto"),
            Line::Key(b"/names/ada"),
        ];
        assert_eq!(summarize(&keys), expected);
        assert_eq!(summarize(&keys[8..]).len(), SCREEN_KEYS);
    }
}
