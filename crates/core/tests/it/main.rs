//! Tests the state machine through its API: against a reference model, against transcripts of etcd,
//! and for its errors.

mod auth;
mod generate;
mod large;
mod lease_cleanup;
mod memory_store;
mod model;
mod model_comparison;
mod quota;
mod saved_keys;
mod scripts;
mod standby;
mod validation;
