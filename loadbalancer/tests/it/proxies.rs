//! Proxies in front of the balancer.
