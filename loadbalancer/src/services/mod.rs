//! Follows the services that announce themselves in the store. Each key below `services/<name>/` contains one
//! instance as JSON: `address` is its URL, and the optional `path` is where clients reach the service. The key
//! `services/<name>` itself reserves paths for the service.
//!
//! The list is read once and then watched from that revision. While the store does not respond, the last list
//! remains in use.

mod fields;
mod instance;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Followed};
use kv_proto::mvccpb::{Event, KeyValue, event::EventType};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[allow(unused_imports, reason = "for the commands")]
pub(crate) use self::fields::{HealthPath, InvalidProtocol, parse_protocol, protocol_name};
#[allow(unused_imports, reason = "for the commands")]
pub(crate) use self::instance::{Instance, ParseError, SERVICES, is_name, parse};

/// Maximum number of keys that are read.
const KEYS_MAX: u32 = 1 << 16;
/// Maximum number of instances of a service. Further ones are ignored with a warning until the list is read again.
const INSTANCES_MAX: usize = 1024;
/// Pause before the list is read again.
const PAUSE: Duration = Duration::from_millis(500);

/// Announcements by key.
pub(crate) type Announced = BTreeMap<Bytes, Instance>;

/// Follows the keys with a prefix until `stop` is cancelled.
pub(crate) async fn follow(
    client: Client,
    prefix: String,
    found: watch::Sender<Announced>,
    stop: CancellationToken,
) {
    let mut changes = client.follow(prefix.clone()).list_at_most(KEYS_MAX);
    let mut is_reported = false;
    let following = async {
        loop {
            match changes.next().await {
                Ok(Followed::All(kvs)) => {
                    is_reported = false;
                    list(&found, &prefix, &kvs);
                }
                Ok(Followed::Events(events)) => {
                    found.send_if_modified(|known| {
                        let mut has_changed = false;
                        for event in &events {
                            has_changed |= take(known, event);
                        }
                        has_changed
                    });
                }
                Err(error) => {
                    if !is_reported {
                        is_reported = true;
                        tracing::warn!(prefix, %error, "cannot read the list of instances; keeping the last one");
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    };
    tokio::select! { () = following => {}, () = stop.cancelled() => {} }
}

/// Replaces everything that is known. Receivers are notified even if nothing changes, because they wait for the first list.
fn list(found: &watch::Sender<Announced>, prefix: &str, kvs: &[KeyValue]) {
    if kvs.len() == KEYS_MAX as usize {
        tracing::warn!(
            prefix,
            max = KEYS_MAX,
            "some instances may be ignored: there are too many keys"
        );
    }
    let mut listed = Announced::new();
    for (key, instance) in kvs.iter().filter_map(instance) {
        add(&mut listed, key, instance);
    }
    found.send_replace(listed);
}

/// Applies an event. Returns whether it changed anything.
fn take(known: &mut Announced, event: &Event) -> bool {
    let Some(kv) = &event.kv else { return false };
    let put = (event.r#type() == EventType::Put).then(|| instance(kv)).flatten();
    match put {
        Some((key, instance)) => add(known, key, instance),
        None => known.remove(&kv.key).is_some(),
    }
}

/// Adds or replaces an instance. Returns whether that changed anything.
fn add(known: &mut Announced, key: Bytes, instance: Instance) -> bool {
    let prefix = format!("{SERVICES}{}/", instance.service);
    let beside = known.range(Bytes::from(prefix.clone())..);
    let beside = beside.take_while(|(key, _)| key.starts_with(prefix.as_bytes()));
    if !known.contains_key(&key) && beside.count() >= INSTANCES_MAX {
        tracing::warn!(?key, max = INSTANCES_MAX, "instance ignored: there are too many");
        return false;
    }
    known.insert(key, instance.clone()) != Some(instance)
}

fn instance(kv: &KeyValue) -> Option<(Bytes, Instance)> {
    match parse(kv) {
        Ok(instance) => {
            warn_once(&instance);
            Some((kv.key.clone(), instance))
        }
        Err(error) => {
            tracing::warn!(key = ?kv.key, %error, "key ignored: it does not describe an instance");
            None
        }
    }
}

/// Warns about each ignored field once for a service, not for each of its instances and restarts.
fn warn_once(instance: &Instance) {
    /// Number of warnings that are remembered. After that, they can be repeated.
    const WARNED_MAX: usize = 4096;
    // Several listeners can follow the same keys, and they share the log.
    static WARNED: parking_lot::Mutex<std::collections::BTreeSet<String>> =
        parking_lot::Mutex::new(std::collections::BTreeSet::new());
    let mut warned = WARNED.lock();
    if warned.len() >= WARNED_MAX {
        warned.clear();
    }
    for sentence in &instance.ignored {
        if warned.insert(format!("{:.64}/{sentence}", instance.service)) {
            tracing::warn!(service = instance.service, "{sentence}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: EventType, key: &str, value: &str) -> Event {
        Event {
            r#type: kind.into(),
            kv: Some(KeyValue {
                key: key.to_owned().into(),
                value: value.to_owned().into(),
                ..KeyValue::default()
            }),
            prev_kv: None,
        }
    }

    fn shown(known: &Announced) -> Vec<String> {
        let show = |instance: &Instance| {
            let seed = instance
                .seed
                .as_ref()
                .map_or("reserved".to_owned(), ToString::to_string);
            let paths: String = instance.paths.iter().map(|path| format!(" {path}")).collect();
            format!("{} {seed}{paths}", instance.service)
        };
        known.values().map(show).collect()
    }

    #[test]
    fn instances_come_move_and_go() {
        let put = |key, value| event(EventType::Put, key, value);
        let mut known = Announced::new();
        assert!(take(
            &mut known,
            &put(
                "services/web/a",
                r#"{"address":"http://web-1:3000","host":"web-1"}"#
            )
        ));
        assert!(
            !take(
                &mut known,
                &put("services/web/a", r#"{"address":"web-1:3000","name":"web-1"}"#)
            ),
            "nothing has changed"
        );
        assert!(take(
            &mut known,
            &put("services/web/b", r#"{"address":"HTTPS://web-2"}"#)
        ));
        assert_eq!(shown(&known), ["web web-1:3000", "web https://web-2:443"]);
        assert!(take(
            &mut known,
            &put("services/web/a", r#"{"address":"http://web-3:3000"}"#)
        ));
        assert!(take(&mut known, &event(EventType::Delete, "services/web/b", "")));
        assert_eq!(shown(&known), ["web web-3:3000"]);
        // An invalid announcement removes the instance.
        assert!(take(&mut known, &put("services/web/a", "nonsense")));
        assert!(!take(&mut known, &put("services/web/a", r#"{"address":""}"#)));
        assert!(known.is_empty());
        let slow = r#"{"address":"http://a:1","timeout":"1.5s"}"#;
        assert!(take(&mut known, &put("services/slow/a", slow)));
        let timeout = known.values().next().unwrap().response_timeout;
        assert_eq!(timeout, Some(Duration::from_millis(1500)));
        let wrong = slow.replace("1.5s", "soon");
        assert!(take(&mut known, &put("services/slow/a", &wrong)));
        assert!(known.is_empty());
        let admin = r#"{"address":"http://a:1","path":"/admin/"}"#;
        assert!(take(&mut known, &put("services/admin/a", admin)));
        assert_eq!(shown(&known), ["admin a:1 /admin"]);
        let relative = admin.replace("/admin", "admin");
        assert!(take(&mut known, &put("services/admin/a", &relative)));
        assert!(
            !take(&mut known, &put("services/admin", admin)),
            "an address in a reservation"
        );
        assert!(known.is_empty());
        let reserved = r#"{"path":["/admin","/staff"]}"#;
        assert!(take(&mut known, &put("services/admin", reserved)));
        assert_eq!(shown(&known), ["admin reserved /admin /staff"]);
        assert!(
            !take(&mut known, &put("services/admin/a", reserved)),
            "an instance without an address"
        );
    }

    #[test]
    fn the_number_of_instances_is_limited() {
        let mut known = Announced::new();
        for at in 0..INSTANCES_MAX + 5 {
            let value = format!(r#"{{"address":"http://web-{at}:3000"}}"#);
            take(
                &mut known,
                &event(EventType::Put, &format!("services/web/{at}"), &value),
            );
        }
        assert_eq!(known.len(), INSTANCES_MAX);
    }
}
