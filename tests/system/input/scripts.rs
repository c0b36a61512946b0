//! What `txn`, `repl` and `watch -i` read from standard input.
