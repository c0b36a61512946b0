//! Services that speak HTTP/2 or gRPC.
