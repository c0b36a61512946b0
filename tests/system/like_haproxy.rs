//! The same requests through HAProxy and through the balancer.
