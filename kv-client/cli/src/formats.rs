//! Output formats of a response. Before a command runs, `run.rs` rejects the formats that etcdctl
//! does not support for it.

use kv_proto::etcdserverpb::ResponseHeader;
use prost::Message;

use super::{
    fields::Fields,
    global::WriteOut,
    json::{self, Json},
    text::Notation,
};

type Renderer<'a, T> = Box<dyn FnOnce() -> T + 'a>;

/// A response in all its formats, of which one will be built. If it does not have the selected
/// format, it is printed as lines.
pub(super) struct OutputFormats<'a> {
    lines: Renderer<'a, String>,
    json: Renderer<'a, Json>,
    table: Option<Renderer<'a, String>>,
    fields: Option<Renderer<'a, Fields>>,
    protobuf: Option<Renderer<'a, Vec<u8>>>,
}

impl<'a> OutputFormats<'a> {
    /// The formats that every response has.
    pub(super) fn new(
        json: impl FnOnce() -> Json + 'a,
        lines: impl FnOnce() -> String + 'a,
    ) -> OutputFormats<'a> {
        OutputFormats {
            lines: Box::new(lines),
            json: Box::new(json),
            table: None,
            fields: None,
            protobuf: None,
        }
    }

    pub(super) fn table(mut self, table: impl FnOnce() -> String + 'a) -> OutputFormats<'a> {
        self.table = Some(Box::new(table));
        self
    }

    pub(super) fn fields(mut self, fields: impl FnOnce() -> Fields + 'a) -> OutputFormats<'a> {
        self.fields = Some(Box::new(fields));
        self
    }

    /// The message as it was received.
    pub(super) fn protobuf(mut self, message: &'a impl Message) -> OutputFormats<'a> {
        self.protobuf = Some(Box::new(|| message.encode_to_vec()));
        self
    }

    /// For responses about leases, etcdctl prints only the header.
    pub(super) fn header_protobuf(
        mut self,
        header: Option<&'a ResponseHeader>,
    ) -> OutputFormats<'a> {
        self.protobuf = Some(Box::new(move || {
            header.map(Message::encode_to_vec).unwrap_or_default()
        }));
        self
    }

    /// Builds the response in one format.
    pub(super) fn render(self, write_out: WriteOut, notation: Notation) -> Vec<u8> {
        let lines = self.lines;
        let text = match write_out {
            WriteOut::Simple => lines(),
            WriteOut::Json => json::to_line(&(self.json)().with_notation(notation)),
            WriteOut::Table => self.table.unwrap_or(lines)(),
            WriteOut::Fields => self
                .fields
                .map_or_else(lines, |fields| fields().render(notation)),
            WriteOut::Protobuf => match self.protobuf {
                Some(encode) => return encode(),
                None => lines(),
            },
        };
        text.into_bytes()
    }
}
