//! The man page of a command.

use std::io;

use clap::{Command, builder::Resettable::Reset};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use super::{command_path, is_preformatted, notes, usage};

pub(super) fn render_page(command: &Command) -> io::Result<String> {
    // clap_mangen would list every flag in the synopsis, and reflow the tables and examples in the
    // notes.
    let with_short_usage = command.clone().override_usage(usage(command));
    let man = Man::new(with_short_usage.after_help(Reset).after_long_help(Reset))
        .title(command_path(command).replace(' ', "-").to_uppercase())
        // This is an empty argument in roff. Without the quotes, the later fields of the title
        // would shift by one.
        .date(r#""""#)
        .source(concat!("Quorate ", env!("CARGO_PKG_VERSION")))
        .manual("Quorate Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;

    let mut footer = Roff::new();
    // The notes are the text at the end of `--help`.
    let notes = notes(command);
    if !notes.is_empty() {
        // In roff, `SH` starts a section, and `PP` a paragraph.
        footer.control("SH", ["NOTES"]);
    }
    for paragraph in notes.split_terminator("\n\n") {
        // In roff, `nf` keeps the lines as they are, and `fi` reflows them.
        let fill_mode = if is_preformatted(paragraph) {
            "nf"
        } else {
            "fi"
        };
        footer.control("PP", []).control(fill_mode, []);
        for line in paragraph.lines() {
            footer.text([roman(line)]);
        }
    }

    if let Some((parent, _)) = command_path(command).rsplit_once(' ') {
        footer.control("SH", ["SEE ALSO"]);
        footer.text([roman(format!("{}(1)", parent.replace(' ', "-")))]);
    }

    footer.to_writer(&mut page)?;
    String::from_utf8(page).map_err(io::Error::other)
}
