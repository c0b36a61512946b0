//! Health checks of services.
