//! The checkers accept correct histories and find each known kind of error.

mod bugs;
mod good;
mod large;
mod mutations;
mod overwritten_write;
mod simulated;
