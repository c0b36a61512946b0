//! A load generator for any etcd v3 endpoint:
//! `bench put|create|update|range|mixed|watch|lease|lock|kube`.
//!
//! The generator is designed to share a machine with the servers that it measures, so it uses
//! little CPU: there are no locks or retries in the path of a request, values are created in
//! advance, and each client has its own histogram. Errors are counted; failed requests are not
//! retried, except when `bench kube` creates pods.

mod args;
mod kube;
mod lease;
mod load;
mod lock;
mod progress;
mod report;
mod run;
mod watch;

pub(crate) use args::CLEANUP_HELP;
pub use args::{
    BenchArgs, BenchCommand, LeaseBenchArgs, MixedArgs, RangeBenchArgs, ReadArgs, WatchBenchArgs,
};
pub use kube::KubeArgs;
pub(crate) use kube::run as run_kube;
pub(crate) use lock::{LockBenchArgs, run as run_lock};
pub(crate) use run::{WorkloadResults, WriteWorkload, run, run_update, run_workload};
