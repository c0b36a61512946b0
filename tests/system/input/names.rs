//! Names in terminals, and in commands that people paste.
