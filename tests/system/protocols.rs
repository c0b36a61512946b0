//! WebSockets, HTTP/2 and gRPC through the balancer, with real servers.
