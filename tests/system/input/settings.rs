//! Configuration files and variables.
