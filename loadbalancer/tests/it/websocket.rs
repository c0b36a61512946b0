//! WebSockets through the balancer.
