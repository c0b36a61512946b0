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
    let short = command.clone().override_usage(usage(command));
    let man = Man::new(short.after_help(Reset).after_long_help(Reset))
        .title(command_path(command).replace(' ', "-").to_uppercase())
        // An empty date would shift the other fields of the title.
        .date(r#""""#)
        .source(concat!("Quorate ", env!("CARGO_PKG_VERSION")))
        .manual("Quorate Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;

    let mut footer = Roff::new();
    // The notes are the text at the end of `--help`.
    let notes = notes(command);
    if !notes.is_empty() {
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
