//! Tests everything that a node serves on its client port, on real nodes and over real sockets.

mod auth;
mod cluster;
mod compatibility;
mod console;
mod cross_origin;
mod differential;
mod errors;
mod gateway;
mod grpc;
mod harness;
mod lease;
mod lock;
mod ops;
mod patroni;
mod quotas;
mod range_stream;
mod rest;
mod rest_watch;
mod rewrite;
mod standby;
mod watch;
mod watch_cluster;
mod websocket;
mod write_queue;
