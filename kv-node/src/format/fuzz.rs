//! What the fuzz targets do with decoded messages: as much as is possible without a node. They are
//! validated, encoded again, and applied to a state.

use std::collections::BTreeMap;

use kv_core::{
    Command, Effects, KeyValue, LeaseExpire, LeaseGrant, Limits, Put, Revision, State, Values,
};

use crate::format::{self, Record, types::Attempt};

/// Records by revision.
#[derive(Default)]
struct Memory(BTreeMap<Revision, kv_core::Record>);

impl Values for Memory {
    type Error = Revision;

    fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
        match self.0.get(&at) {
            Some(kv_core::Record::Put(kv)) => Ok(kv.clone()),
            _ => Err(at),
        }
    }
}

/// Applies a command twice to a state with two keys, one of which has a lease, and then expires all
/// leases.
pub(crate) fn apply(command: &Command) {
    let mut state = State::new();
    let mut memory = Memory::default();
    let put = |key: &'static str, lease| {
        Command::Put(Put {
            key: key.into(),
            value: key.into(),
            lease,
            ..Put::default()
        })
    };
    let grant = LeaseGrant {
        id: 7,
        ttl_s: 60,
        now_ms: 1,
    };
    for command in [
        &Command::LeaseGrant(grant),
        &put("a", 0),
        &put("b", 7),
        command,
        command,
    ] {
        step(&mut state, &mut memory, command);
    }
    let expire = LeaseExpire {
        ids: state.leases().collect(),
        now_ms: u64::MAX,
    };
    step(&mut state, &mut memory, &Command::LeaseExpire(expire));
    assert_eq!(state.leases().len(), 0);
}

fn step(state: &mut State, memory: &mut Memory, command: &Command) {
    let mut effects = Effects::default();
    let outcome = state.apply(memory, command, &mut effects);
    memory.0.extend(effects.records);
    let outcome = outcome.expect("every record was kept");
    again(&Attempt::Done(outcome));
}

/// A valid command must survive encoding and applying; an invalid one must have an error message.
pub(crate) fn propose(command: &Command) {
    match command.validate(&Limits::default()) {
        Ok(()) => {
            again(command);
            apply(command);
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Checks that a value is the same after it has been encoded and decoded again.
pub(crate) fn again<T: Record>(value: &T) {
    let frame = format::encode(value).expect("it is small");
    let decoded: T = format::decode(&frame).expect("it was encoded here");
    assert_eq!(format::encode(&decoded).expect("it is small"), frame);
}
