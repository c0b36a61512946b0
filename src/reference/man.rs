//! The man page of a command.

use std::io;

use clap::{Command, builder::Resettable::Reset};
use clap_mangen::{
    Man,
    roff::{Roff, roman},
};

use super::{is_laid_out, notes, path, usage};

pub(super) fn page(command: &Command) -> io::Result<String> {
    // clap_mangen would list every flag in the synopsis, and reflow the tables and examples in the
    // notes.
    let short = command.clone().override_usage(usage(command));
    let man = Man::new(short.after_help(Reset).after_long_help(Reset))
        .title(path(command).replace(' ', "-").to_uppercase())
        // An empty date would shift the other fields of the title.
        .date(r#""""#)
        .source(concat!("Quorate ", env!("CARGO_PKG_VERSION")))
        .manual("Quorate Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;

    let mut end = Roff::new();
    let notes = notes(command);
    if !notes.is_empty() {
        end.control("SH", ["NOTES"]);
    }
    for paragraph in notes.split_terminator("\n\n") {
        let filling = if is_laid_out(paragraph) { "nf" } else { "fi" };
        end.control("PP", []).control(filling, []);
        for line in paragraph.lines() {
            end.text([roman(line)]);
        }
    }
    if let Some((parent, _)) = path(command).rsplit_once(' ') {
        end.control("SH", ["SEE ALSO"]);
        end.text([roman(format!("{}(1)", parent.replace(' ', "-")))]);
    }
    end.to_writer(&mut page)?;
    String::from_utf8(page).map_err(io::Error::other)
}
