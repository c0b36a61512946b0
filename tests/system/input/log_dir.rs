//! The log in a directory of its own (`--wal-dir`).
