//! Since when a service has claimed each of its paths.
//!
//! A key's own revision shows only the age of one instance. Without the field `claimed_at`, a
//! rolling deploy would make a service's claim younger than that of any service that waits for the
//! same path.

#[cfg(any(all(test, feature = "testing"), feature = "fuzzing"))]
pub(super) mod fuzz;

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use serde::Serialize;
use serde_json::Value;

use crate::{Client, Error, prefix_end};

/// The revision of the oldest known claim to each path. An instance keeps these when its key is
/// lost, so that the order in which services announce themselves after an outage does not matter.
#[derive(Debug, Default, Serialize)]
pub(super) struct Claims(BTreeMap<String, i64>);

impl Claims {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adopts the claims to `paths` of the announcements beside `key`.
    pub(super) async fn inherit(
        &mut self,
        client: &Client,
        key: &str,
        paths: &[String],
    ) -> Result<(), Error> {
        if paths.is_empty() {
            return Ok(());
        }

        // The name of the instance has only hexadecimal digits, and follows a slash.
        let prefix = key.trim_end_matches(|c| c != '/');
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            ..RangeRequest::default()
        };
        let instances = match client.range(request).await {
            Ok(response) => response.kvs,
            // A user who may only write can still announce.
            Err(error) if error.is_refusal() => return Ok(()),
            Err(error) => return Err(error),
        };

        let paths = paths.iter().map(|path| normalize(path)).collect();
        for instance in &instances {
            self.inherit_from(instance, &paths);
        }
        Ok(())
    }

    fn inherit_from(&mut self, instance: &KeyValue, own_paths: &BTreeSet<&str>) {
        let Ok(value) = serde_json::from_slice::<Value>(&instance.value) else {
            return;
        };
        let paths = match &value["path"] {
            Value::Array(paths) => paths.as_slice(),
            path => std::slice::from_ref(path),
        };

        for path in paths.iter().filter_map(Value::as_str).map(normalize) {
            if own_paths.contains(path) {
                let inherited = value["claimed_at"][path]
                    .as_i64()
                    .filter(|revision| *revision > 0);
                self.record(path, inherited.unwrap_or(instance.create_revision));
            }
        }
    }

    /// Records that this instance has announced `paths` at `revision`.
    pub(super) fn record_own(&mut self, paths: &[String], revision: i64) {
        for path in paths {
            self.record(normalize(path), revision);
        }
    }

    fn record(&mut self, path: &str, revision: i64) {
        let oldest = self.0.entry(path.to_owned()).or_insert(revision);
        *oldest = revision.min(*oldest);
    }
}

/// Removes what balancers ignore: spaces around a path, and a slash at its end.
fn normalize(path: &str) -> &str {
    match path.trim() {
        "/" => "/",
        path => path.trim_end_matches('/'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_claim_to_each_own_path_is_inherited() {
        let mut claims = Claims::default();
        for (create_revision, value) in [
            (
                20,
                r#"{"path": ["/shop", "/old"], "claimed_at": {"/shop": 5, "/old": 4}}"#,
            ),
            (12, r#"{"path": "/shop"}"#),
            (14, r#"{"path": "/cart/", "claimed_at": 3}"#),
            (2, "not JSON"),
        ] {
            let instance = KeyValue {
                create_revision,
                value: value.into(),
                ..KeyValue::default()
            };
            claims.inherit_from(&instance, &["/shop", "/cart", "/new"].into());
        }
        claims.record_own(&["/shop".to_owned(), "/new/".to_owned()], 30);

        assert_eq!(
            serde_json::to_string(&claims).unwrap(),
            r#"{"/cart":14,"/new":30,"/shop":5}"#
        );
    }
}
