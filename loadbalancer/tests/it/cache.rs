//! Responses that the balancer keeps.
