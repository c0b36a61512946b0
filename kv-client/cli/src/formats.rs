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

/// One function for each format in which a response can be printed. Only that of the selected
/// format is called. If there is none, the response is printed as with `-w simple`.
pub(super) struct OutputFormats<'a> {
    simple: Renderer<'a, String>,
    json: Renderer<'a, Json>,
    table: Option<Renderer<'a, String>>,
    fields: Option<Renderer<'a, Fields>>,
    protobuf: Option<Renderer<'a, Vec<u8>>>,
}

impl<'a> OutputFormats<'a> {
    /// Takes the two formats that every response has. The methods below add the optional ones.
    pub(super) fn new(
        json: impl FnOnce() -> Json + 'a,
        simple: impl FnOnce() -> String + 'a,
    ) -> OutputFormats<'a> {
        OutputFormats {
            simple: Box::new(simple),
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

    /// Makes `-w protobuf` print the whole message.
    pub(super) fn protobuf(mut self, message: &'a impl Message) -> OutputFormats<'a> {
        self.protobuf = Some(Box::new(|| message.encode_to_vec()));
        self
    }

    /// Makes `-w protobuf` print only the header, as etcdctl does for responses about leases.
    pub(super) fn protobuf_header_only(
        mut self,
        header: Option<&'a ResponseHeader>,
    ) -> OutputFormats<'a> {
        self.protobuf = Some(Box::new(move || {
            header.map(Message::encode_to_vec).unwrap_or_default()
        }));
        self
    }

    /// Builds the response in one format. `notation` selects text or hexadecimal (`--hex`).
    pub(super) fn render(self, write_out: WriteOut, notation: Notation) -> Vec<u8> {
        let simple = self.simple;
        let text = match write_out {
            WriteOut::Simple => simple(),
            WriteOut::Json => json::to_line(&(self.json)().with_notation(notation)),
            WriteOut::Table => self.table.unwrap_or(simple)(),
            WriteOut::Fields => self
                .fields
                .map_or_else(simple, |fields| fields().render(notation)),
            WriteOut::Protobuf => match self.protobuf {
                Some(encode) => return encode(),
                None => simple(),
            },
        };
        text.into_bytes()
    }
}
