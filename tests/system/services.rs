//! Announcements, and what the balancer shows of them.
