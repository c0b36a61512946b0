//! Traces and request IDs.
