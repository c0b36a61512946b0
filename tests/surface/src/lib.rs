//! Listings of what each release offers to its users, and the check that none of it disappears and
//! nothing is added unnoticed.
//!
//! A test observes the entries of one [`Kind`], and passes them to [`check_against_listings`]. The
//! README of this package says where these tests are, and how to write the listing of a release.
//!
//! An *entry* is one line of text for something that users can rely on, such as a command, a flag
//! or an environment variable. Each of these categories is a `Kind`.

mod command_line;
mod folding;
mod global_flags;
pub mod items;
mod kind;
mod listing;
mod shapes;
mod unpublished;

pub use command_line::CommandLine;
pub use folding::Entries;
pub use kind::Kind;
pub use listing::{Listings, check_against_listings, check_unpublished_libraries};
