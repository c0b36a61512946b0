//! What the fuzz targets do with decoded messages: as much as is possible without a node. They are
//! validated, encoded again, and applied to a state.
//!
//! The trait `Record` marks a type with a binary encoding, whereas `kv_core::Record` is a stored
//! put or deletion.

use std::collections::BTreeMap;

use kv_core::{
    Command, Effects, KeyValue, LeaseExpire, LeaseGrant, Limits, LogCommand, Put, Revision, State,
    Values,
};

use crate::format::{self, Record, types::Attempt};

/// Records by revision.
#[derive(Default)]
struct MemoryValues(BTreeMap<Revision, kv_core::Record>);

impl Values for MemoryValues {
    type Error = Revision;

    fn get(&self, revision: Revision) -> Result<KeyValue, Revision> {
        match self.0.get(&revision) {
            Some(kv_core::Record::Put(kv)) => Ok(kv.clone()),
            _ => Err(revision),
        }
    }
}

/// Applies a command twice to a state with two keys, one of which has a lease, and then expires all
/// leases.
pub(crate) fn check_apply(log_command: &LogCommand<'_>) {
    // Of an amendment, only the command inside reaches the state.
    if let LogCommand::Amend(amendment) = log_command {
        if let Some(command) = &amendment.command {
            check_apply(&LogCommand::Plain(command.clone()));
        }
        return;
    }

    let mut state = State::new();
    let mut values = MemoryValues::default();
    let no_lease = 0;
    let lease_id = 7;
    let put = |key: &'static str, lease| {
        LogCommand::Plain(Command::Put(Put {
            key: key.into(),
            value: key.into(),
            lease,
            ..Put::default()
        }))
    };
    let grant = LeaseGrant {
        id: lease_id,
        ttl_s: 60,
        now_ms: 1,
    };

    for log_command in [
        &LogCommand::Plain(Command::LeaseGrant(grant)),
        &put("a", no_lease),
        &put("b", lease_id),
        log_command,
        log_command,
    ] {
        apply_and_check_outcome(&mut state, &mut values, log_command);
    }

    let expire = Command::LeaseExpire(LeaseExpire {
        ids: state.leases().collect(),
        now_ms: u64::MAX,
    });
    apply_and_check_outcome(&mut state, &mut values, &LogCommand::Plain(expire));
    assert_eq!(state.leases().len(), 0);
}

fn apply_and_check_outcome(
    state: &mut State,
    values: &mut MemoryValues,
    log_command: &LogCommand<'_>,
) {
    let mut effects = Effects::default();
    let command = log_command.resolve_command(state);
    let outcome =
        log_command.apply_resolved(state, values, &command, &mut effects, &mut Vec::new());
    values.0.extend(effects.records);
    let outcome = outcome.expect("every record was kept");
    // `Attempt` is the result of a proposal, in the form that nodes send to each other.
    assert_round_trip(&Attempt::Done(outcome));
}

/// A valid command must survive encoding and applying; an invalid one must have an error message.
pub(crate) fn check_proposal(command: &Command) {
    match command.validate(&Limits::default()) {
        Ok(()) => {
            assert_round_trip(command);
            check_apply(&LogCommand::Plain(command.clone()));
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Checks that a value is the same after it has been encoded and decoded again.
pub(crate) fn assert_round_trip<T: Record>(value: &T) {
    let frame = format::encode(value).expect("it is small");
    let decoded: T = format::decode(&frame).expect("it was encoded here");
    assert_eq!(format::encode(&decoded).expect("it is small"), frame);
}
