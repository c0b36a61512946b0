//! `quorate announce` and `quorate services`, with real servers in Python.
//!
//! `announce` registers a server with the balancers through a leased key, and `services` lists the
//! registered ones. The module `fixture` has the shared setup.

mod deploys;
mod fixture;
mod guide;
mod losses;
mod outages;
mod owners;
mod process;
mod serving;
mod timeouts;
