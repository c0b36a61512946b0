//! Certificates, keys and passwords.
