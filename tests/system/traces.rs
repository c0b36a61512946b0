//! OpenTelemetry's variables.
