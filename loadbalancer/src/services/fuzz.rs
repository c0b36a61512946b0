//! Checks the parser of announcements, for the fuzz target `proxy`.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_process::plain::is_control;
use serde_json::Value;

use super::fields::{AnnouncementFields, HealthPath};
use crate::request::route_path::Path;
use crate::upstream::protocol::Protocol;

/// One for each unknown field that is reported, and one for each optional field.
const WARNINGS_MAX: usize = 16 + 7;
const NAME_CHARS_MAX: usize = 128;

/// Reads the input as the value of an announcement.
pub(crate) fn check_announcement(input: &[u8]) {
    let Ok(fields) = AnnouncementFields::parse(input) else {
        return;
    };

    if let Ok(object) = serde_json::from_slice::<BTreeMap<String, Value>>(input) {
        let text = |field: &str| object.get(field).and_then(Value::as_str).map(str::trim);
        assert_eq!(fields.address.as_deref(), text("address"));
        assert_eq!(fields.timeout.as_deref(), text("timeout"));
    }

    assert!(fields.warnings.len() <= WARNINGS_MAX);
    assert_ne!(fields.check_timeout, Some(Duration::ZERO));
    assert_ne!(fields.idle_timeout, Some(Duration::ZERO));
    if let Some(name) = &fields.name {
        assert!((1..=NAME_CHARS_MAX).contains(&name.chars().count()));
        assert!(!name.chars().any(is_control));
    }

    if let Some(health) = &fields.health {
        assert_ne!(fields.protocol, Protocol::Grpc);
        assert_eq!(health.to_string().parse::<HealthPath>().ok(), fields.health);
    }
    for (path, revision) in &fields.claimed_at {
        assert!(*revision > 0);
        assert_eq!(path.to_string().parse::<Path>().as_ref(), Ok(path));
    }
}
