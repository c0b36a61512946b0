//! Tests the state machine through its API: against a reference model, against transcripts of etcd,
//! and for its errors.

mod auth;
mod disk;
mod generate;
mod large;
mod laws;
mod model;
mod saved_keys;
mod scripts;
mod standby;
mod validation;
