//! A load generator for any etcd v3 endpoint:
//! `bench put|create|update|range|mixed|watch|lease|lock|kube`.
//!
//! The generator is designed to share a machine with the servers that it measures, so it uses
//! little CPU: there are no locks or retries in the path of a request, values are created in
//! advance, and each client has its own histogram. Errors are counted; failed requests are not
//! retried, except when `bench kube` creates pods.

mod args;
mod command;
mod kube;
mod lease;
mod load;
mod lock;
mod progress;
mod report;
mod run;
mod watch;

pub(crate) use command::{BenchCommand, run};
pub(crate) use run::{WorkloadResults, WriteWorkload, run_workload};
