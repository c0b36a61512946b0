//! Paths are normalized before they are routed.
