//! Output formats of a response. Formats that etcdctl does not support for a command are rejected.

use kv_proto::etcdserverpb::ResponseHeader;
use prost::Message;

use super::{
    fields::Fields,
    global::WriteOut,
    json::{self, Json},
    text::Notation,
};

type Form<'a, T> = Box<dyn FnOnce() -> T + 'a>;

/// A response in all its formats, of which one will be built. If it does not have the selected
/// format, it is printed as lines.
pub(super) struct Forms<'a> {
    lines: Form<'a, String>,
    json: Form<'a, Json>,
    table: Option<Form<'a, String>>,
    fields: Option<Form<'a, Fields>>,
    protobuf: Option<Form<'a, Vec<u8>>>,
}

impl<'a> Forms<'a> {
    /// The formats that every response has.
    pub(super) fn new(
        json: impl FnOnce() -> Json + 'a,
        lines: impl FnOnce() -> String + 'a,
    ) -> Forms<'a> {
        Forms {
            lines: Box::new(lines),
            json: Box::new(json),
            table: None,
            fields: None,
            protobuf: None,
        }
    }

    pub(super) fn table(mut self, table: impl FnOnce() -> String + 'a) -> Forms<'a> {
        self.table = Some(Box::new(table));
        self
    }

    pub(super) fn fields(mut self, fields: impl FnOnce() -> Fields + 'a) -> Forms<'a> {
        self.fields = Some(Box::new(fields));
        self
    }

    /// The message as it was received.
    pub(super) fn protobuf(mut self, message: &'a impl Message) -> Forms<'a> {
        self.protobuf = Some(Box::new(|| message.encode_to_vec()));
        self
    }

    /// For responses about leases, etcdctl prints only the header.
    pub(super) fn protobuf_of_header(mut self, header: Option<&'a ResponseHeader>) -> Forms<'a> {
        self.protobuf = Some(Box::new(move || {
            header.map(Message::encode_to_vec).unwrap_or_default()
        }));
        self
    }

    /// Builds the response in one format.
    pub(super) fn shown(self, write_out: WriteOut, notation: Notation) -> Vec<u8> {
        let lines = self.lines;
        let text = match write_out {
            WriteOut::Simple => lines(),
            WriteOut::Json => json::line(&(self.json)().written(notation)),
            WriteOut::Table => self.table.unwrap_or(lines)(),
            WriteOut::Fields => self
                .fields
                .map_or_else(lines, |fields| fields().written(notation)),
            WriteOut::Protobuf => match self.protobuf {
                Some(message) => return message(),
                None => lines(),
            },
        };
        text.into_bytes()
    }
}
