//! Tests the log through its API, on simulated and real disks.

mod crash;
mod faults;
mod flips;
mod model;
mod real_disk;
mod recycling;
mod repair;
mod sealing;
mod support;
mod watermark;
