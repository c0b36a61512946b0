//! The console's page Services.
