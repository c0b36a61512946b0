//! Escapes untrusted text, so that a terminal displays it without interpreting it.
//!
//! Names may contain anything. Printed as they are, they could move the cursor, forge a line, or
//! reverse the text after them.
//!
//! Such characters are escaped where they are printed, and not refused where they enter, because
//! etcd accepts them and stored ones must keep working.

use std::fmt::{self, Debug, Display, Write};

use tracing::field::{Field, Visit};
use tracing_subscriber::{
    field::{MakeVisitor, VisitFmt, VisitOutput},
    fmt::format::{DefaultVisitor, Writer},
};

/// Whether a terminal acts on a character: control characters, line separators, and those that
/// change the direction of text. Joiners are not among them, because Persian, Indic scripts and
/// emoji need them.
#[must_use]
pub fn is_control(c: char) -> bool {
    let is_line_or_paragraph_separator = matches!(c, '\u{2028}' | '\u{2029}');
    let is_bidi_control = matches!(
        c,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    c.is_control() || is_line_or_paragraph_separator || is_bidi_control
}

/// Displays a value on one line, with every [control character](is_control) written as `\n`, `\x1b`
/// or `\u202e`.
///
/// Everything else is unchanged, also a backslash. So `DOMAIN\ann` keeps its form, and escaping
/// twice does no harm.
#[derive(Clone, Copy, Debug)]
pub struct EscapeControls<T>(pub T);

impl<T: Display> Display for EscapeControls<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

/// [`EscapeControls`] as a string.
#[must_use]
pub fn escape_controls(value: impl Display) -> String {
    EscapeControls(value).to_string()
}

struct EscapingWriter<'a>(&'a mut dyn Write);

impl Write for EscapingWriter<'_> {
    fn write_str(&mut self, mut text: &str) -> fmt::Result {
        while let Some((offset, c)) = text.char_indices().find(|(_, c)| is_control(*c)) {
            self.0.write_str(&text[..offset])?;
            match c {
                '\n' | '\r' | '\t' => write!(self.0, "{}", c.escape_default()),
                ..='\x7f' => write!(self.0, "\\x{:02x}", u32::from(c)),
                _ => write!(self.0, "\\u{:04x}", u32::from(c)),
            }?;
            text = &text[offset + c.len_utf8()..];
        }
        self.0.write_str(text)
    }
}

/// Returns equivalent JSON that also escapes the [control characters](is_control) that JSON allows
/// in strings.
#[must_use]
pub fn escape_json_controls(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        // In strings, JSON has already escaped the lower control characters. Outside them, they are
        // white space and must stay.
        if c >= '\x7f' && is_control(c) {
            out.push_str(&format!("\\u{:04x}", u32::from(c)))
        } else {
            out.push(c)
        }
    }
    out
}

/// Formats the message and the fields of a log line as usual, but each as [`EscapeControls`].
#[derive(Clone, Copy, Debug)]
pub struct LogFields;

impl<'a> MakeVisitor<Writer<'a>> for LogFields {
    type Visitor = LogVisitor<'a>;

    fn make_visitor(&self, target: Writer<'a>) -> LogVisitor<'a> {
        let is_first_field = true;
        LogVisitor(DefaultVisitor::new(target, is_first_field))
    }
}

/// The visitor of [`LogFields`].
#[derive(Debug)]
pub struct LogVisitor<'a>(DefaultVisitor<'a>);

impl Visit for LogVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.record_debug(
            field,
            &format_args!("{}", EscapeControls(format_args!("{value:?}"))),
        );
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        // As in the default format, strings are quoted, except for the message.
        match field.name() {
            "message" => self.record_debug(field, &format_args!("{value}")),
            _ => self.record_debug(field, &value),
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.record_debug(
            field,
            &format_args!("{}", crate::words::format_with_causes(value)),
        );
    }
}

impl VisitOutput<fmt::Result> for LogVisitor<'_> {
    fn finish(self) -> fmt::Result {
        self.0.finish()
    }
}

impl VisitFmt for LogVisitor<'_> {
    fn writer(&mut self) -> &mut dyn Write {
        self.0.writer()
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::Arc};

    use super::*;

    #[test]
    fn names_in_any_script_are_unchanged() {
        for name in [
            "",
            "n1",
            r#"DOMAIN\ann "x""#,
            "Zoë 名前 שלום",
            "می\u{200c}خواهم",
            "👩\u{200d}🔬",
        ] {
            assert_eq!(escape_controls(name), name);
        }
    }

    #[test]
    fn control_characters_are_escaped_idempotently() {
        let escaped = escape_controls("a\x1b[2J\r\n\tb\0\x7f\u{9b}\u{202e}\u{2066}\u{2028}é");
        assert_eq!(escaped, r"a\x1b[2J\r\n\tb\x00\x7f\u009b\u202e\u2066\u2028é");
        assert_eq!(escape_controls(&escaped), escaped);
    }

    #[test]
    fn json_escaping_preserves_the_value() {
        assert_eq!(
            escape_json_controls("{\n\"a\":\"é\\n\x7f\u{9b}\u{202e}\"}\n"),
            "{\n\"a\":\"é\\n\\u007f\\u009b\\u202e\"}\n"
        );
    }

    #[test]
    fn log_event_with_control_characters_stays_on_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(LogFields)
            .with_writer(Arc::new(file.reopen().unwrap()))
            .with_ansi(false)
            .with_target(false)
            .without_time()
            .finish();

        let name = "a\x1b\n\u{202e}";
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::error_span!("member", %name).entered();
            tracing::error!(shown = %name, quoted = "b c", count = 2, "{name} left");
        });

        assert_eq!(
            fs::read_to_string(file.path()).unwrap().trim_end(),
            r#"ERROR member{name=a\x1b\n\u202e}: a\x1b\n\u202e left shown=a\x1b\n\u202e quoted="b c" count=2"#
        );
    }
}
