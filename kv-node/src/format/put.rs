//! Reads commands from the log, without copying the values of puts.

use bytes::Bytes;
use kv_core::{Command, Compare, DeleteRange, Op, Put, Range, Txn};
use serde::Deserialize;

use super::{FormatError, Record, frame};

/// The numbers of [`Command::Put`] and [`Command::Txn`], with which their encodings begin.
const PUT: u8 = 0;
const TXN: u8 = 2;

/// A [`Put`] that borrows from its encoding.
#[derive(Deserialize)]
struct PutView<'a> {
    key: &'a [u8],
    value: &'a [u8],
    lease: i64,
    prev_kv: bool,
    ignore_value: bool,
    ignore_lease: bool,
}

/// A [`Txn`] without nested ones, whose puts borrow from its encoding.
#[derive(Deserialize)]
struct TxnView<'a> {
    compare: Vec<Compare>,
    #[serde(borrow)]
    success: Vec<OpView<'a>>,
    #[serde(borrow)]
    failure: Vec<OpView<'a>>,
}

#[derive(Deserialize)]
enum OpView<'a> {
    Range(Range),
    Put(#[serde(borrow)] PutView<'a>),
    DeleteRange(DeleteRange),
}

impl PutView<'_> {
    fn to_put(&self, keep: impl Fn(&[u8]) -> Bytes) -> Put {
        Put {
            key: keep(self.key),
            value: keep(self.value),
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

impl TxnView<'_> {
    fn into_txn(self, frame: &Bytes) -> Txn {
        let op = |op| match op {
            OpView::Range(range) => Op::Range(range),
            OpView::Put(put) if put.value.len() > frame.len() / 2 => {
                Op::Put(put.to_put(|part| frame.slice_ref(part)))
            }
            OpView::Put(put) => Op::Put(put.to_put(Bytes::copy_from_slice)),
            OpView::DeleteRange(delete) => Op::DeleteRange(delete),
        };
        Txn {
            compare: self.compare,
            success: self.success.into_iter().map(op).collect(),
            failure: self.failure.into_iter().map(op).collect(),
        }
    }
}

/// Reads a command. The key and value of a put share the memory of the frame. In a transaction, they only do if the value
/// is most of the frame: otherwise a watcher that keeps one event would keep all operations in memory.
///
/// # Errors
/// See [`FormatError`].
pub(crate) fn decode_command(frame: &Bytes) -> Result<Command, FormatError> {
    let (version, body) = frame::open(frame)?;
    match (version, body) {
        (1, [PUT, put @ ..]) => {
            let put: PutView<'_> = frame::read(put)?;
            Ok(Command::Put(put.to_put(|part| frame.slice_ref(part))))
        }
        (1, [TXN, txn @ ..]) => match frame::read::<TxnView<'_>>(txn) {
            Ok(txn) => Ok(Command::Txn(txn.into_txn(frame))),
            // It contains another transaction, or the general way fails as well.
            Err(_) => Command::from_body(version, body),
        },
        _ => Command::from_body(version, body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{encode, samples};

    #[test]
    fn every_command_comes_back() {
        for (name, command) in samples::commands() {
            let frame = encode(&command).unwrap();
            assert_eq!(decode_command(&frame).unwrap(), command, "{name}");
        }
    }

    #[test]
    fn only_a_value_that_is_most_of_a_transaction_shares_its_memory() {
        let put = |bytes| {
            Op::Put(Put {
                key: "key".into(),
                value: vec![7; bytes].into(),
                lease: 5,
                prev_kv: true,
                ..Put::default()
            })
        };
        let command = Command::Txn(Txn {
            compare: Vec::new(),
            success: vec![put(100), put(3000)],
            failure: vec![
                Op::Range(Range::default()),
                Op::DeleteRange(DeleteRange::default()),
            ],
        });
        let frame = encode(&command).unwrap();
        let decoded = decode_command(&frame).unwrap();
        assert_eq!(decoded, command);
        let is_shared =
            |op: &Op| matches!(op, Op::Put(put) if frame.as_ptr_range().contains(&put.value.as_ptr()));
        let Command::Txn(txn) = decoded else {
            unreachable!()
        };
        assert_eq!(
            txn.success.iter().map(is_shared).collect::<Vec<_>>(),
            [false, true]
        );
    }
}
