//! The frames of the commands in the log. Reading them does not copy the values of puts.
//!
//! A frame is a body with a version and a checksum. `Command::by` wraps a command with its caller
//! in `Command::As`, `sent` also adds its origin (time and client address), and `bare` removes
//! both. `Copy` is a standby's replicated change; `Amend` changes the cluster's configuration.

use bytes::Bytes;
use kv_core::{
    Amendment, Caller, Command, Compare, DeleteRange, LogCommand, Op, Origin, Put, Range, Txn,
};
use serde::{Deserialize, Serialize};

use super::{
    FormatError, Record,
    command::{PLAIN_VERSION, WITH_QUOTAS_VERSION},
    frame,
    protocol::{Feature, PROTOCOL, PROTOCOL_MIN},
    types::ClusterConfig,
};

/// The variant index of [`Command::As`], with which bincode begins its encoding.
const COMMAND_AS_TAG: u8 = 5;
/// The version of the frame of a [`LogCommand::Copy`].
const COPY_VERSION: u8 = 2;
/// The frame versions of [`LogCommand::CopyLarge`] and [`LogCommand::Amend`].
const LARGE_COPY_VERSION: u8 = 3;
const AMENDMENT_VERSION: u8 = 4;
/// The frame version of [`LogCommand::RevokeLeases`]. Version 5 is [`WITH_QUOTAS_VERSION`].
const REVOCATION_VERSION: u8 = 6;
/// The frame version of [`LogCommand::EndingLeases`]. Its body is a byte that says whether prefix
/// quotas apply, followed by the body of version 1.
const ENDING_LEASES_VERSION: u8 = 7;
/// The frame version of [`LogCommand::DerivingLeases`]. Its body is a [`DerivingPrefix`], followed
/// by the body of version 1.
const DERIVING_LEASES_VERSION: u8 = 8;

/// Whether prefix quotas apply, and the cluster clock in little endian. Unlike a number, an array
/// has a fixed length.
type DerivingPrefix = (bool, Option<[u8; 8]>);

/// The variant index of [`Caller::User`]. An origin is encoded as such a caller.
const CALLER_USER_TAG: u8 = 2;

/// The first variants of [`Command`], in the same order, so that it decodes the same bytes without
/// copying the values of puts.
#[derive(Deserialize)]
enum WriteView<'a> {
    Put(#[serde(borrow)] PutView<'a>),
    DeleteRange(DeleteRange),
    Txn(#[serde(borrow)] TxnView<'a>),
}

impl WriteView<'_> {
    fn into_command(self, frame: &Bytes) -> Command {
        match self {
            WriteView::Put(put) => Command::Put(put.to_put(|part| frame.slice_ref(part))),
            WriteView::DeleteRange(delete) => Command::DeleteRange(delete),
            WriteView::Txn(txn) => Command::Txn(txn.into_txn(frame)),
        }
    }
}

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
    fn to_put(&self, to_bytes: impl Fn(&[u8]) -> Bytes) -> Put {
        Put {
            key: to_bytes(self.key),
            value: to_bytes(self.value),
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

impl TxnView<'_> {
    fn into_txn(self, frame: &Bytes) -> Txn {
        let convert_op = |op| match op {
            OpView::Range(range) => Op::Range(range),
            OpView::Put(put) if put.value.len() > frame.len() / 2 => {
                Op::Put(put.to_put(|part| frame.slice_ref(part)))
            }
            OpView::Put(put) => Op::Put(put.to_put(Bytes::copy_from_slice)),
            OpView::DeleteRange(delete) => Op::DeleteRange(delete),
        };

        Txn {
            compare: self.compare,
            success: self.success.into_iter().map(convert_op).collect(),
            failure: self.failure.into_iter().map(convert_op).collect(),
        }
    }
}

/// Reads a command as it is applied. The key and value of a put share the memory of the frame. In a
/// transaction, they only do if the value is most of the frame: otherwise a watcher that keeps one
/// event would keep all operations in memory.
///
/// # Errors
/// See [`FormatError`].
pub(crate) fn decode_command(frame: &Bytes) -> Result<LogCommand<'_>, FormatError> {
    let (version, body) = frame::verify_and_split(frame)?;
    match version {
        // `WITH_QUOTAS_VERSION` marks a write that prefix quotas apply to, or a change of a quota.
        WITH_QUOTAS_VERSION => {
            let (command, origin) = decode_unmarked(frame, body)?;
            Ok(LogCommand::WithQuotas { command, origin })
        }
        ENDING_LEASES_VERSION => {
            let (flag, unmarked) = body.split_at(body.len().min(1));
            let has_quotas = frame::deserialize(flag)?;
            let (command, origin) = decode_unmarked(frame, unmarked)?;
            Ok(LogCommand::EndingLeases {
                command,
                origin,
                has_quotas,
            })
        }
        DERIVING_LEASES_VERSION => {
            let prefix_bytes = match body {
                [_has_quotas, 0, ..] => 2,
                _ => 2 + size_of::<u64>(),
            };
            let (prefix, unmarked) = body.split_at(body.len().min(prefix_bytes));
            let (has_quotas, clock): DerivingPrefix = frame::deserialize(prefix)?;
            let (command, origin) = decode_unmarked(frame, unmarked)?;
            Ok(LogCommand::DerivingLeases {
                command,
                origin,
                has_quotas,
                clock_ms: clock.map(u64::from_le_bytes),
            })
        }
        _ => decode_body(frame, version, body),
    }
}

/// Reads a body of version 1.
fn decode_unmarked<'a>(
    frame: &Bytes,
    body: &'a [u8],
) -> Result<(Command, Option<Origin<'a>>), FormatError> {
    match decode_body(frame, PLAIN_VERSION, body)? {
        LogCommand::Write { command, origin } => Ok((command, Some(origin))),
        LogCommand::Plain(command) => Ok((command, None)),
        _ => unreachable!("version 1 has no other commands"),
    }
}

/// Turns an encoded [`Command`] into an encoded [`LogCommand::DerivingLeases`].
///
/// # Errors
/// If the frame is damaged, or contains something else.
pub(crate) fn mark_deriving_leases(
    frame: &[u8],
    has_quotas: bool,
    clock_ms: Option<u64>,
) -> Result<Bytes, FormatError> {
    let prefix: DerivingPrefix = (has_quotas, clock_ms.map(u64::to_le_bytes));
    mark(frame, DERIVING_LEASES_VERSION, &prefix)
}

/// Turns an encoded [`Command`] into an encoded [`LogCommand::EndingLeases`].
///
/// # Errors
/// If the frame is damaged, or contains something else.
pub(crate) fn mark_ending_leases(frame: &[u8], has_quotas: bool) -> Result<Bytes, FormatError> {
    mark(frame, ENDING_LEASES_VERSION, &has_quotas)
}

/// Turns an encoded [`Command`] into an encoded [`LogCommand::WithQuotas`].
///
/// # Errors
/// If the frame is damaged, or contains something else.
pub(crate) fn mark_with_quotas(frame: &[u8]) -> Result<Bytes, FormatError> {
    // The body stays the same, and `()` adds nothing before it.
    mark(frame, WITH_QUOTAS_VERSION, &())
}

/// Gives a frame of version 1 another version, and inserts `prefix` before its body.
fn mark(frame: &[u8], version: u8, prefix: &impl Serialize) -> Result<Bytes, FormatError> {
    match frame::verify_and_split(frame)? {
        (PLAIN_VERSION, body) => frame::encode_with_suffix(version, prefix, body),
        (other, _) => Err(FormatError::UnknownVersion(other)),
    }
}

fn decode_body<'a>(
    frame: &Bytes,
    version: u8,
    body: &'a [u8],
) -> Result<LogCommand<'a>, FormatError> {
    match (version, body) {
        // The origin is encoded as a second `Command::As` inside the first. Its caller is a user
        // with the address as the name and the time as the revision.
        (PLAIN_VERSION, [COMMAND_AS_TAG, fields @ ..]) => {
            if let Ok((caller, COMMAND_AS_TAG, CALLER_USER_TAG, address, unix_ms, write)) =
                frame::deserialize::<(Caller, u8, u8, &str, u64, WriteView<'_>)>(fields)
            {
                let origin = Origin { unix_ms, address };
                let command = write.into_command(frame).by(caller);
                return Ok(LogCommand::Write { command, origin });
            }
        }
        (PLAIN_VERSION, _) => {
            if let Ok(write) = frame::deserialize::<WriteView<'_>>(body) {
                return Ok(LogCommand::Plain(write.into_command(frame)));
            }
        }
        (COPY_VERSION, _) => {
            let (authors, command) = frame::deserialize(body)?;
            return Ok(LogCommand::Copy { command, authors });
        }
        (LARGE_COPY_VERSION, _) => {
            let (authors, revision) = frame::deserialize(body)?;
            return Ok(LogCommand::CopyLarge { revision, authors });
        }
        (AMENDMENT_VERSION, _) => {
            // `expected` is the encoded configuration that the amendment replaces.
            let (expected, cluster_config, command): (_, Bytes, _) = frame::deserialize(body)?;
            // Only checks that the configuration can be decoded.
            ClusterConfig::decode(&cluster_config)?;
            return Ok(LogCommand::Amend(Amendment {
                expected,
                cluster_config,
                command,
            }));
        }
        (REVOCATION_VERSION, _) => {
            // A lease is revoked only if none of its keys was written after `key_revision_max`.
            let (key_revision_max, command) = frame::deserialize(body)?;
            return Ok(LogCommand::RevokeLeases {
                command,
                key_revision_max,
            });
        }
        _ => {}
    }

    // Commands that `WriteView` cannot represent are decoded with a copy. Unknown versions fail
    // here.
    Command::from_body(version, body).map(LogCommand::Plain)
}

/// The version of the protocol that a node needs to decode a command with this frame version.
pub(super) fn required_protocol(frame_version: u8) -> u32 {
    match frame_version {
        PLAIN_VERSION => PROTOCOL_MIN,
        COPY_VERSION => Feature::Standby.min_protocol(),
        LARGE_COPY_VERSION | AMENDMENT_VERSION => Feature::ClusterConfig.min_protocol(),
        WITH_QUOTAS_VERSION => Feature::PrefixQuotas.min_protocol(),
        REVOCATION_VERSION => Feature::BulkRevocation.min_protocol(),
        ENDING_LEASES_VERSION => Feature::EndingLeases.min_protocol(),
        DERIVING_LEASES_VERSION => Feature::DerivedLeases.min_protocol(),
        _ => PROTOCOL,
    }
}

/// Reads a command with its origin still inside. [`decode_command`] returns the origin of a write
/// separately instead.
///
/// # Errors
/// See [`FormatError`].
pub(crate) fn decode_command_with_origin(frame: &Bytes) -> Result<Command, FormatError> {
    match decode_command(frame)? {
        LogCommand::Plain(command) | LogCommand::Copy { command, .. } => Ok(command),
        _ => super::decode(frame),
    }
}

/// Encodes a command for the log.
///
/// # Errors
/// If it is larger than a frame.
pub(crate) fn encode_command(log_command: &LogCommand<'_>) -> Result<Bytes, FormatError> {
    match log_command {
        LogCommand::Plain(command) => command.to_frame(),
        LogCommand::Write { command, origin } => {
            // The same bytes as two nested `Command::As`, see `decode_body`.
            let (caller, write) = command.split();
            frame::encode(
                PLAIN_VERSION,
                &(
                    COMMAND_AS_TAG,
                    caller,
                    COMMAND_AS_TAG,
                    CALLER_USER_TAG,
                    origin.address,
                    origin.unix_ms,
                    write,
                ),
            )
        }
        LogCommand::WithQuotas { command, origin } => {
            mark_with_quotas(&encode_unmarked(command, *origin)?)
        }
        LogCommand::EndingLeases {
            command,
            origin,
            has_quotas,
        } => mark_ending_leases(&encode_unmarked(command, *origin)?, *has_quotas),
        LogCommand::DerivingLeases {
            command,
            origin,
            has_quotas,
            clock_ms,
        } => mark_deriving_leases(&encode_unmarked(command, *origin)?, *has_quotas, *clock_ms),
        LogCommand::RevokeLeases {
            command,
            key_revision_max,
        } => frame::encode(REVOCATION_VERSION, &(key_revision_max, command)),
        LogCommand::Copy { command, authors } => frame::encode(COPY_VERSION, &(authors, command)),
        LogCommand::CopyLarge { revision, authors } => {
            frame::encode(LARGE_COPY_VERSION, &(authors, revision))
        }
        LogCommand::Amend(Amendment {
            expected,
            cluster_config,
            command,
        }) => frame::encode(AMENDMENT_VERSION, &(expected, cluster_config, command)),
    }
}

fn encode_unmarked(command: &Command, origin: Option<Origin<'_>>) -> Result<Bytes, FormatError> {
    let command = command.clone();
    encode_command(&match origin {
        Some(origin) => LogCommand::Write { command, origin },
        None => LogCommand::Plain(command),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{encode, samples};

    const UNIX_MS: u64 = 1 << 40;

    #[test]
    fn commands_round_trip() {
        for (name, command) in samples::commands() {
            let frame = encode(&command).unwrap();
            assert_eq!(
                decode_command_with_origin(&frame).unwrap(),
                command,
                "{name}"
            );

            let with_origin = command.sent(Caller::Anonymous, UNIX_MS, "10.0.0.1".into());
            assert_eq!(
                decode_command_with_origin(&encode(&with_origin).unwrap()).unwrap(),
                with_origin,
                "{name}"
            );
        }
    }

    #[test]
    fn decoded_command_keeps_its_caller_and_origin() {
        let ada = Caller::User {
            name: "ada".into(),
            revision: 3,
        };
        for (name, command) in samples::commands() {
            for caller in [Caller::Anonymous, Caller::Node, ada.clone()] {
                let with_origin = command
                    .bare()
                    .clone()
                    .sent(caller, UNIX_MS, "10.0.0.1".into());
                let frame = encode(&with_origin).unwrap();
                let decoded = decode_command(&frame).unwrap();

                assert_eq!(
                    decoded.command().unwrap().split(),
                    with_origin.split(),
                    "{name}"
                );
                assert_eq!(decoded.origin(), with_origin.origin(), "{name}");
                assert_eq!(encode_command(&decoded).unwrap(), frame, "{name}");
                if matches!(with_origin.bare(), Command::Put(_)) {
                    assert!(matches!(decoded, LogCommand::Write { .. }), "{name}");
                }
            }
        }
    }

    #[test]
    fn a_copy_with_authors_keeps_its_encoding() {
        let command = Command::Standby(kv_core::StandbyChange::Cutover { id: 7 });
        let author = |revision, author| kv_core::Authorship {
            revision,
            unix_ms: UNIX_MS,
            author,
        };
        let user = "ada".into();
        let address = "10.0.0.1".into();
        let authors = vec![author(2, kv_core::Author::Client { user, address })];
        let copy = LogCommand::Copy { command, authors };

        let frame = encode_command(&copy).unwrap();
        let expected = std::fs::read(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/src/format/golden/copy.txt"
        ))
        .unwrap();
        assert_eq!(
            format!("{frame:x}"),
            String::from_utf8_lossy(&expected).trim()
        );
        assert_eq!(decode_command(&frame).unwrap(), copy);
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
        let unix_ms = 1;
        let command = command.sent(Caller::Anonymous, unix_ms, "10.0.0.1".into());

        let frame = encode(&command).unwrap();
        let decoded = decode_command(&frame).unwrap().command().unwrap().clone();
        assert_eq!(&decoded, command.bare());

        let is_shared = |op: &Op| matches!(op, Op::Put(put) if frame.as_ptr_range().contains(&put.value.as_ptr()));
        let Command::Txn(txn) = decoded.bare() else {
            unreachable!()
        };
        assert_eq!(
            txn.success.iter().map(is_shared).collect::<Vec<_>>(),
            [false, true]
        );
    }
}
