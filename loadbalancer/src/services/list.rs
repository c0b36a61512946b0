//! The announcements that are in effect, and how each event of the store changes them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use kv_client::prefix_end;
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::{Event, KeyValue, event::EventType};

use super::instance::{Instance, parse, service_of};
use super::rejections::{Part, Rejection, Rejections};

/// Maximum number of keys.
pub(super) const KEYS_MAX: u32 = 1 << 16;
/// Maximum number of instances of a service. A further one is ignored until it is written or the
/// list is read again.
const INSTANCES_MAX: usize = 1024;

/// Announcements by key.
pub(crate) type Announced = BTreeMap<Bytes, Arc<Instance>>;

/// An announcement has come, changed or gone.
#[derive(Debug)]
pub(crate) struct Change {
    pub key: Bytes,
    pub old: Option<Arc<Instance>>,
    pub new: Option<Arc<Instance>>,
}

/// What has been learned from the store.
pub(super) enum Update {
    /// All keys.
    All(Vec<KeyValue>),
    /// All keys of a restored store. Missing instances that had a lease are retained.
    Restored(Vec<KeyValue>),
    /// All keys as read without a quorum, or first read with one after that. Only `expired` are
    /// retained, because the previous list is not reliable.
    Reset {
        kvs: Vec<KeyValue>,
        expired: Vec<KeyValue>,
    },
    /// Changes, in order.
    Events(Vec<Event>),
    /// Keys that have expired and cannot be written again. Their instances are retained.
    Expired(Vec<KeyValue>),
    /// The retained instances have had enough time to announce themselves again.
    EndRetention,
}

#[derive(Debug)]
pub(crate) struct List {
    accepted: Announced,
    /// The keys in `accepted` that the store has lost.
    retained: BTreeSet<Bytes>,
    /// Number of instances of each service.
    instances: HashMap<String, usize>,
    rejections: Arc<Rejections>,
    rejected: HashMap<Bytes, Vec<Rejection>>,
}

impl List {
    #[must_use]
    pub(crate) fn new(rejections: Arc<Rejections>) -> List {
        List {
            accepted: Announced::new(),
            retained: BTreeSet::new(),
            instances: HashMap::new(),
            rejections,
            rejected: HashMap::new(),
        }
    }

    pub(super) fn update(&mut self, update: Update) -> Vec<Change> {
        let mut changes = match update {
            Update::All(kvs) => self.replace(&kvs),
            Update::Restored(kvs) => self.replace_after_restore(&kvs),
            Update::Reset { kvs, expired } => self.reset(&kvs, expired),
            Update::Events(events) => events
                .iter()
                .filter_map(|event| self.apply(event))
                .collect(),
            Update::Expired(kvs) => kvs
                .into_iter()
                .filter_map(|kv| self.retain_expired(kv))
                .collect(),
            Update::EndRetention => self.remove_all(&self.retained.clone()),
        };
        changes.extend(self.remove_all(&self.superseded()));
        changes
    }

    fn replace_after_restore(&mut self, kvs: &[KeyValue]) -> Vec<Change> {
        let leased = self.accepted.iter().filter(|(_, it)| it.has_lease);
        self.retained = leased.map(|(key, _)| key.clone()).collect();

        let changes = self.replace(kvs);
        tracing::info!(
            missing = self.retained.len(),
            "the store was restored: retaining the announcements that it lacks"
        );
        changes
    }

    fn reset(&mut self, kvs: &[KeyValue], expired: Vec<KeyValue>) -> Vec<Change> {
        self.retained.clear();
        let mut changes = self.replace(kvs);
        changes.extend(expired.into_iter().filter_map(|kv| self.retain_expired(kv)));
        changes
    }

    fn retain_expired(&mut self, mut kv: KeyValue) -> Option<Change> {
        if self.accepted.contains_key(&kv.key) || parse(&kv).is_err() {
            return None;
        }

        // The instance may be dead, so its claim to a path ranks last.
        kv.create_revision = i64::MAX;
        let change = self.put(&kv)?;
        self.retained.insert(change.key.clone());
        tracing::warn!(key = ?String::from_utf8_lossy(&kv.key), "retaining an expired announcement until it can be written again");
        Some(change)
    }

    /// The retained keys whose addresses the store has under other keys. They would outlast the
    /// withdrawal of those, or lead to another service.
    fn superseded(&self) -> BTreeSet<Bytes> {
        if self.retained.is_empty() {
            return BTreeSet::new();
        }

        let instances = self
            .accepted
            .iter()
            .filter_map(|(key, it)| Some((key, it.seed.as_ref()?)));
        let (retained, stored): (Vec<_>, Vec<_>) =
            instances.partition(|(key, _)| self.retained.contains(*key));
        let addresses: BTreeSet<_> = stored.into_iter().map(|(_, seed)| seed).collect();
        let superseded = retained
            .into_iter()
            .filter(|(_, seed)| addresses.contains(seed));
        superseded.map(|(key, _)| key.clone()).collect()
    }

    fn remove_all(&mut self, keys: &BTreeSet<Bytes>) -> Vec<Change> {
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    fn remove(&mut self, key: &Bytes) -> Option<Change> {
        self.rejected.remove(key);
        self.set(key, None)
    }

    /// Replaces everything that is known, except for the retained announcements.
    pub(crate) fn replace(&mut self, kvs: &[KeyValue]) -> Vec<Change> {
        let listed: BTreeSet<&Bytes> = kvs.iter().map(|kv| &kv.key).collect();
        self.rejected.retain(|key, _| listed.contains(key));
        let gone = self
            .accepted
            .keys()
            .filter(|key| !listed.contains(key) && !self.retained.contains(*key));
        let gone: Vec<Bytes> = gone.cloned().collect();
        let mut changes: Vec<Change> = gone.iter().filter_map(|key| self.set(key, None)).collect();
        changes.extend(kvs.iter().filter_map(|kv| self.put(kv)));
        changes
    }

    pub(crate) fn apply(&mut self, event: &Event) -> Option<Change> {
        let kv = event.kv.as_ref()?;
        if event.r#type() == EventType::Put {
            return self.put(kv);
        }
        self.remove(&kv.key)
    }

    fn put(&mut self, kv: &KeyValue) -> Option<Change> {
        let key = String::from_utf8_lossy(&kv.key);
        let report =
            |part, service, reason: &str| self.rejections.report(part, service, &key, reason);
        let service = service_of(&key);
        let (instance, rejected) = match parse(kv) {
            Err(error) => (None, vec![report(Part::Key, service, &error.to_string())]),
            Ok(instance) => match self.limit(&kv.key, &instance) {
                Some((service, reason)) => (None, vec![report(Part::Key, service, &reason)]),
                None => {
                    let fields = instance
                        .ignored
                        .iter()
                        .map(|why| report(Part::Field, service, why));
                    let fields = fields.collect();
                    (Some(Arc::new(instance)), fields)
                }
            },
        };
        // The old rejections go only now, so that a cause that remains does not look new.
        self.rejected.remove(&kv.key);
        if !rejected.is_empty() && self.rejected.len() < KEYS_MAX as usize {
            self.rejected
                .insert(Bytes::copy_from_slice(&kv.key), rejected);
        }
        self.set(&kv.key, instance)
    }

    /// The limit that an announcement exceeds, and the service if the limit is its own.
    fn limit<'a>(&self, key: &Bytes, new: &'a Instance) -> Option<(Option<&'a str>, String)> {
        if self.accepted.contains_key(key) {
            None
        } else if self.accepted.len() >= KEYS_MAX as usize {
            Some((None, too_many_keys()))
        } else if new.seed.is_some() && self.instances.get(&new.service) >= Some(&INSTANCES_MAX) {
            let reason = format!("the service has reached the limit of {INSTANCES_MAX} instances");
            Some((Some(&new.service), reason))
        } else {
            None
        }
    }

    fn set(&mut self, key: &Bytes, new: Option<Arc<Instance>>) -> Option<Change> {
        self.retained.remove(key);
        // The key shares its memory with the whole response of the store.
        let key = Bytes::copy_from_slice(key);
        let old = match &new {
            Some(new) => self.accepted.insert(key.clone(), Arc::clone(new)),
            None => self.accepted.remove(&key),
        };
        match (&old, &new) {
            (None, Some(new)) if new.seed.is_some() => {
                *self.instances.entry(new.service.clone()).or_default() += 1;
            }
            (Some(old), None) if old.seed.is_some() => match self.instances.get_mut(&old.service) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.instances.remove(&old.service)),
            },
            _ => {}
        }
        (old != new).then_some(Change { key, old, new })
    }
}

/// The request for the keys with a prefix.
pub(super) fn range_of(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        limit: KEYS_MAX.into(),
        ..RangeRequest::default()
    }
}

pub(super) fn too_many_keys() -> String {
    format!("the limit of {KEYS_MAX} keys below services/ has been reached")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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

    fn take(known: &mut List, event: &Event) -> bool {
        known.apply(event).is_some()
    }

    fn shown(known: &List) -> Vec<String> {
        let show = |instance: &Arc<Instance>| {
            let seed = instance
                .seed
                .as_ref()
                .map_or("reserved".to_owned(), ToString::to_string);
            let paths: String = instance
                .paths
                .iter()
                .map(|path| format!(" {path}"))
                .collect();
            format!("{} {seed}{paths}", instance.service)
        };
        known.accepted.values().map(show).collect()
    }

    #[test]
    fn instances_come_move_and_go() {
        let put = |key, value| event(EventType::Put, key, value);
        let mut known = List::new(Arc::default());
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
                &put(
                    "services/web/a",
                    r#"{"address":"web-1:3000","name":"web-1"}"#
                )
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
        assert!(take(
            &mut known,
            &event(EventType::Delete, "services/web/b", "")
        ));
        assert_eq!(shown(&known), ["web web-3:3000"]);
        // An invalid announcement removes the instance.
        assert!(take(&mut known, &put("services/web/a", "nonsense")));
        assert!(!take(
            &mut known,
            &put("services/web/a", r#"{"address":""}"#)
        ));
        assert!(known.accepted.is_empty());
        let slow = r#"{"address":"http://a:1","timeout":"1.5s"}"#;
        assert!(take(&mut known, &put("services/slow/a", slow)));
        let timeout = known.accepted.values().next().unwrap().response_timeout;
        assert_eq!(timeout, Some(Duration::from_millis(1500)));
        let wrong = slow.replace("1.5s", "soon");
        assert!(take(&mut known, &put("services/slow/a", &wrong)));
        assert!(known.accepted.is_empty());
        let admin = r#"{"address":"http://a:1","path":"/admin/"}"#;
        assert!(take(&mut known, &put("services/admin/a", admin)));
        assert_eq!(shown(&known), ["admin a:1 /admin"]);
        let relative = admin.replace("/admin", "admin");
        assert!(take(&mut known, &put("services/admin/a", &relative)));
        assert!(
            !take(&mut known, &put("services/admin", admin)),
            "an address in a reservation"
        );
        assert!(known.accepted.is_empty());
        let reserved = r#"{"path":["/admin","/staff"]}"#;
        assert!(take(&mut known, &put("services/admin", reserved)));
        assert_eq!(shown(&known), ["admin reserved /admin /staff"]);
        assert!(
            !take(&mut known, &put("services/admin/a", reserved)),
            "an instance without an address"
        );
    }

    fn announcement(instance: &str, host: &str, lease: i64) -> KeyValue {
        KeyValue {
            key: format!("services/web/{instance}").into(),
            value: format!(r#"{{"address":"{host}:1"}}"#).into(),
            lease,
            ..KeyValue::default()
        }
    }

    #[test]
    fn lost_announcements_are_retained_until_they_could_have_returned() {
        let [a, b, c] = ["a", "b", "c"].map(|name| announcement(name, name, 7));
        let mut known = List::new(Arc::default());
        known.update(Update::All(vec![
            a.clone(),
            b,
            announcement("manual", "m", 0),
        ]));

        known.update(Update::Restored(Vec::new()));
        known.update(Update::Expired(vec![c]));
        known.update(Update::All(vec![a]));
        assert_eq!(shown(&known), ["web a:1", "web b:1", "web c:1"]);

        known.update(Update::EndRetention);
        assert_eq!(shown(&known), ["web a:1"]);
    }

    #[test]
    fn a_retained_announcement_does_not_outlast_the_withdrawal_of_its_successor() {
        let mut known = List::new(Arc::default());
        known.update(Update::Expired(vec![announcement("old", "a", 7)]));
        known.update(Update::All(vec![announcement("new", "a", 8)]));
        assert_eq!(shown(&known), ["web a:1"]);

        known.update(Update::Events(vec![event(
            EventType::Delete,
            "services/web/new",
            "",
        )]));
        assert!(known.accepted.is_empty());
    }

    #[test]
    fn the_number_of_instances_is_limited() {
        let mut known = List::new(Arc::default());
        for at in 0..INSTANCES_MAX + 5 {
            let value = format!(r#"{{"address":"http://web-{at}:3000"}}"#);
            take(
                &mut known,
                &event(EventType::Put, &format!("services/web/{at}"), &value),
            );
        }
        assert_eq!(known.accepted.len(), INSTANCES_MAX);
        let rejected = known.rejections.lines();
        assert!(
            matches!(&rejected[..], [line] if line.ends_with("web/1028: the service has reached the limit of 1024 instances")),
            "{rejected:?}"
        );
        assert!(
            take(&mut known, &event(EventType::Put, "services/web", "{}")),
            "a reservation is no instance"
        );
        take(&mut known, &event(EventType::Delete, "services/web/0", ""));
        assert!(take(
            &mut known,
            &event(EventType::Put, "services/web/1028", r#"{"address":"a:1"}"#)
        ));
    }

    #[test]
    fn a_rejection_ends_with_its_cause() {
        let mut known = List::new(Arc::default());
        let paths = serde_json::json!({"path": vec!["/a"; 20_000]}).to_string();
        take(&mut known, &event(EventType::Put, "services/a/1", "{}"));
        take(&mut known, &event(EventType::Put, "services/b/1", "{}"));
        take(&mut known, &event(EventType::Put, "services/c", &paths));
        assert_eq!(
            known.rejections.lines(),
            [
                "services/a/1: the address is missing",
                "services/b/1: the address is missing",
                "services/c: there are more paths than the limit of 16384",
            ]
        );
        let fixed = event(EventType::Put, "services/a/1", r#"{"address":"a:1"}"#);
        take(&mut known, &fixed);
        take(&mut known, &event(EventType::Delete, "services/b/1", ""));
        assert_eq!(known.rejections.lines().len(), 1);
        assert!(
            known.replace(fixed.kv.as_slice()).is_empty(),
            "nothing has changed"
        );
        assert!(known.rejections.lines().is_empty());
    }
}
