//! `quorate announce` and `quorate services`, with real servers in Python.

mod guide;
mod losses;
mod outages;
mod process;
mod rig;
mod serving;
