//! A load generator for any etcd v3 endpoint: `bench put|range|mixed|watch|lease|kube`.
//!
//! It is designed to share a machine with the servers that it measures, so it uses little CPU: there are no
//! locks or retries in the path of a request, values are created in advance, and each client has its own
//! histogram. Errors are counted; failed requests are not retried.

mod args;
mod kube;
mod lease;
mod load;
mod report;
mod run;
mod watch;

pub use args::{
    BenchArgs, BenchCommand, LeaseBenchArgs, MixedArgs, RangeBenchArgs, ReadArgs, WatchBenchArgs,
};
pub use kube::KubeArgs;
pub(crate) use kube::run as run_kube;
pub(crate) use run::{Demand, Performance, perform, run};
