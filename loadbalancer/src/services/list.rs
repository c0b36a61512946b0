//! The announcements that are in effect, and how each event of the store changes them.
//!
//! An announced address, once parsed, is a `Seed`. A `Rejection` keeps an invalid key or field
//! listed in the balancer's statistics until it is dropped.
//!
//! An announcement is *retained* if it stays in effect although the store has lost its key, in a
//! restore or by expiry while the store accepts no writes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use kv_client::prefix_end;
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::{Event, KeyValue, event::EventType};

use super::instance::{
    EXPIRED_REVISION, ParsedAnnouncement, parse_announcement, service_name_from_key,
};
use super::rejections::{RejectedPart, Rejection, Rejections};
use crate::upstream::seed::Seed;

/// Maximum number of keys.
pub(super) const KEYS_MAX: u32 = 1 << 16;
/// Maximum number of instances of a service. A further one is ignored until it is written or the
/// list is read again.
const INSTANCES_MAX: usize = 1024;

/// Announcements by key.
pub(crate) type Announcements = BTreeMap<Bytes, Arc<ParsedAnnouncement>>;

/// An announcement was added, changed or removed.
#[derive(Debug)]
pub(crate) struct AnnouncementChange {
    pub key: Bytes,
    /// `None` if the key is new, or was rejected before.
    pub old: Option<Arc<ParsedAnnouncement>>,
    /// `None` if the key is gone, or is rejected now.
    pub new: Option<Arc<ParsedAnnouncement>>,
}

/// What has been learned from the store.
pub(super) enum ListUpdate {
    /// All keys.
    All(Vec<KeyValue>),
    /// All keys of a restored store. Missing instances that had a lease are retained.
    Restored(Vec<KeyValue>),
    /// All keys, if there is no reliable previous list, because the balancer has so far read only
    /// without a quorum. The announcements in `expired` replace all that were retained.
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

/// The accepted announcements, and the rejections of the others.
#[derive(Debug)]
pub(crate) struct AnnouncementList {
    accepted: Announcements,
    /// The keys in `accepted` that the store has lost.
    retained: BTreeSet<Bytes>,
    /// Each address with each service that it had when announcements were last retained.
    services_at_retention: BTreeSet<(Seed, String)>,
    /// Number of instances of each service.
    instance_counts: HashMap<String, usize>,
    /// Where rejections are reported.
    rejections: Arc<Rejections>,
    /// The current rejections of each key, or of its fields.
    rejections_by_key: HashMap<Bytes, Vec<Rejection>>,
}

impl AnnouncementList {
    #[must_use]
    pub(crate) fn new(rejections: Arc<Rejections>) -> AnnouncementList {
        AnnouncementList {
            accepted: Announcements::new(),
            retained: BTreeSet::new(),
            services_at_retention: BTreeSet::new(),
            instance_counts: HashMap::new(),
            rejections,
            rejections_by_key: HashMap::new(),
        }
    }

    pub(super) fn update(&mut self, update: ListUpdate) -> Vec<AnnouncementChange> {
        let mut changes = match update {
            ListUpdate::All(kvs) => self.replace(&kvs),
            ListUpdate::Restored(kvs) => self.replace_after_restore(&kvs),
            ListUpdate::Reset { kvs, expired } => self.reset(&kvs, expired),
            ListUpdate::Events(events) => events
                .iter()
                .filter_map(|event| self.apply(event))
                .collect(),
            ListUpdate::Expired(kvs) => self.retain_all_expired(kvs),
            ListUpdate::EndRetention => self.remove_all(&self.retained.clone()),
        };

        changes.extend(self.remove_all(&self.superseded_keys()));
        changes
    }

    fn replace_after_restore(&mut self, kvs: &[KeyValue]) -> Vec<AnnouncementChange> {
        // Mark all leased keys as retained. `replace` then unmarks those that the store still has.
        let leased = self
            .accepted
            .iter()
            .filter(|(_, instance)| instance.has_lease());
        self.retained = leased.map(|(key, _)| key.clone()).collect();
        self.record_services_at_retention();

        let changes = self.replace(kvs);
        tracing::info!(
            missing = self.retained.len(),
            "the store was restored: retaining the announcements that it lacks"
        );
        changes
    }

    fn reset(&mut self, kvs: &[KeyValue], expired: Vec<KeyValue>) -> Vec<AnnouncementChange> {
        self.retained.clear();
        let mut changes = self.replace(kvs);
        changes.extend(self.retain_all_expired(expired));
        changes
    }

    fn retain_all_expired(&mut self, kvs: Vec<KeyValue>) -> Vec<AnnouncementChange> {
        let changes = kvs.into_iter().filter_map(|kv| self.retain_expired(kv));
        let changes = changes.collect();
        self.record_services_at_retention();
        changes
    }

    fn record_services_at_retention(&mut self) {
        self.services_at_retention = self
            .accepted
            .values()
            .filter_map(|instance| address_and_service(instance))
            .collect();
    }

    /// Puts an expired announcement back into effect. `None` if the key is in effect already, or is
    /// rejected.
    fn retain_expired(&mut self, mut kv: KeyValue) -> Option<AnnouncementChange> {
        if self.accepted.contains_key(&kv.key) || parse_announcement(&kv).is_err() {
            return None;
        }

        kv.create_revision = EXPIRED_REVISION;
        let change = self.put(&kv)?;
        self.retained.insert(change.key.clone());
        tracing::warn!(key = ?String::from_utf8_lossy(&kv.key), "retaining an expired announcement until it can be written again");
        Some(change)
    }

    /// The retained keys whose address a key in the store announces for the same service, or for a
    /// service that is new at this address. If they stayed, the address would get requests after
    /// that key is withdrawn, or for a service that it no longer belongs to. Services that already
    /// shared the address do not supersede each other.
    fn superseded_keys(&self) -> BTreeSet<Bytes> {
        if self.retained.is_empty() {
            return BTreeSet::new();
        }

        let instances = self
            .accepted
            .iter()
            .filter_map(|(key, instance)| Some((key, address_and_service(instance)?)));
        let (retained, stored): (Vec<_>, Vec<_>) =
            instances.partition(|(key, _)| self.retained.contains(*key));

        let stored: BTreeSet<_> = stored.into_iter().map(|(_, instance)| instance).collect();
        let reassigned: BTreeSet<_> = stored
            .difference(&self.services_at_retention)
            .map(|(address, _)| address)
            .collect();
        let superseded = retained.into_iter().filter(|(_, instance)| {
            let (address, _) = instance;
            stored.contains(instance) || reassigned.contains(address)
        });
        superseded.map(|(key, _)| key.clone()).collect()
    }

    fn remove_all(&mut self, keys: &BTreeSet<Bytes>) -> Vec<AnnouncementChange> {
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    fn remove(&mut self, key: &Bytes) -> Option<AnnouncementChange> {
        self.rejections_by_key.remove(key);
        self.insert_or_remove(key, None)
    }

    /// Replaces all announcements with those in `kvs`, except that retained ones stay.
    pub(crate) fn replace(&mut self, kvs: &[KeyValue]) -> Vec<AnnouncementChange> {
        let listed: BTreeSet<&Bytes> = kvs.iter().map(|kv| &kv.key).collect();
        self.rejections_by_key.retain(|key, _| listed.contains(key));

        let deleted = self
            .accepted
            .keys()
            .filter(|key| !listed.contains(key) && !self.retained.contains(*key));
        let deleted: Vec<Bytes> = deleted.cloned().collect();
        let mut changes: Vec<AnnouncementChange> = deleted
            .iter()
            .filter_map(|key| self.insert_or_remove(key, None))
            .collect();

        changes.extend(kvs.iter().filter_map(|kv| self.put(kv)));
        changes
    }

    pub(crate) fn apply(&mut self, event: &Event) -> Option<AnnouncementChange> {
        let kv = event.kv.as_ref()?;
        if event.r#type() == EventType::Put {
            return self.put(kv);
        }
        self.remove(&kv.key)
    }

    fn put(&mut self, kv: &KeyValue) -> Option<AnnouncementChange> {
        let key = String::from_utf8_lossy(&kv.key);
        let report =
            |part, service, reason: &str| self.rejections.report(part, service, &key, reason);
        let service = service_name_from_key(&key);

        let (instance, new_rejections) = match parse_announcement(kv) {
            Err(error) => (
                None,
                vec![report(RejectedPart::Key, service, &error.to_string())],
            ),
            Ok(instance) => match self.exceeded_limit(&kv.key, &instance) {
                Some((service, reason)) => {
                    (None, vec![report(RejectedPart::Key, service, &reason)])
                }
                None => {
                    let field_rejections = instance
                        .warnings
                        .iter()
                        .map(|warning| report(RejectedPart::Field, service, warning));
                    let field_rejections = field_rejections.collect();
                    (Some(Arc::new(instance)), field_rejections)
                }
            },
        };

        // Drop the old rejections after reporting the new ones, so that a cause that persists is
        // not logged again.
        self.rejections_by_key.remove(&kv.key);
        if !new_rejections.is_empty() && self.rejections_by_key.len() < KEYS_MAX as usize {
            self.rejections_by_key
                .insert(Bytes::copy_from_slice(&kv.key), new_rejections);
        }
        self.insert_or_remove(&kv.key, instance)
    }

    /// Why a new announcement exceeds a limit, and its service if the limit is the one per service.
    /// `None` if there is room, as there always is for a key that is already accepted.
    fn exceeded_limit<'a>(
        &self,
        key: &Bytes,
        new: &'a ParsedAnnouncement,
    ) -> Option<(Option<&'a str>, String)> {
        if self.accepted.contains_key(key) {
            None
        } else if self.accepted.len() >= KEYS_MAX as usize {
            Some((None, too_many_keys_message()))
        } else if !new.is_reservation()
            && self
                .instance_counts
                .get(&new.service)
                .is_some_and(|count| *count >= INSTANCES_MAX)
        {
            let reason = format!("the service has reached the limit of {INSTANCES_MAX} instances");
            Some((Some(&new.service), reason))
        } else {
            None
        }
    }

    /// Stores the announcement of a key, or removes it if `new` is `None`. Either way, the key is
    /// no longer retained. Returns `None` if nothing has changed.
    fn insert_or_remove(
        &mut self,
        key: &Bytes,
        new: Option<Arc<ParsedAnnouncement>>,
    ) -> Option<AnnouncementChange> {
        self.retained.remove(key);

        // Copy the key, which would otherwise keep the store's whole response in memory.
        let key = Bytes::copy_from_slice(key);
        let old = match &new {
            Some(new) => self.accepted.insert(key.clone(), Arc::clone(new)),
            None => self.accepted.remove(&key),
        };

        match (&old, &new) {
            (None, Some(new)) if !new.is_reservation() => {
                *self.instance_counts.entry(new.service.clone()).or_default() += 1;
            }
            (Some(old), None) if !old.is_reservation() => {
                match self.instance_counts.get_mut(&old.service) {
                    Some(count) if *count > 1 => *count -= 1,
                    _ => drop(self.instance_counts.remove(&old.service)),
                }
            }
            _ => {}
        }

        (old != new).then_some(AnnouncementChange { key, old, new })
    }
}

/// `None` for a reservation.
fn address_and_service(instance: &ParsedAnnouncement) -> Option<(Seed, String)> {
    Some((instance.seed.clone()?, instance.service.clone()))
}

/// The request for the keys with a prefix.
pub(super) fn prefix_range_request(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        limit: KEYS_MAX.into(),
        ..RangeRequest::default()
    }
}

pub(super) fn too_many_keys_message() -> String {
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

    /// Applies an event, and returns whether the list has changed.
    fn apply_event(list: &mut AnnouncementList, event: &Event) -> bool {
        list.apply(event).is_some()
    }

    fn accepted_lines(list: &AnnouncementList) -> Vec<String> {
        let mut lines = Vec::new();
        for instance in list.accepted.values() {
            let seed = instance
                .seed
                .as_ref()
                .map_or("reserved".to_owned(), ToString::to_string);
            let paths: String = instance
                .paths
                .iter()
                .map(|path| format!(" {path}"))
                .collect();
            lines.push(format!("{} {seed}{paths}", instance.service));
        }
        lines
    }

    #[test]
    fn events_add_update_and_remove_instances() {
        let put = |key, value| event(EventType::Put, key, value);
        let mut list = AnnouncementList::new(Arc::default());

        assert!(apply_event(
            &mut list,
            &put(
                "services/web/a",
                r#"{"address":"http://web-1:3000","host":"web-1"}"#
            )
        ));
        assert!(
            !apply_event(
                &mut list,
                &put(
                    "services/web/a",
                    r#"{"address":"web-1:3000","name":"web-1"}"#
                )
            ),
            "nothing has changed"
        );
        assert!(apply_event(
            &mut list,
            &put("services/web/b", r#"{"address":"HTTPS://web-2"}"#)
        ));
        assert_eq!(
            accepted_lines(&list),
            ["web web-1:3000", "web https://web-2:443"]
        );

        assert!(apply_event(
            &mut list,
            &put("services/web/a", r#"{"address":"http://web-3:3000"}"#)
        ));
        assert!(apply_event(
            &mut list,
            &event(EventType::Delete, "services/web/b", "")
        ));
        assert_eq!(accepted_lines(&list), ["web web-3:3000"]);

        // An invalid announcement removes the instance.
        assert!(apply_event(&mut list, &put("services/web/a", "nonsense")));
        assert!(!apply_event(
            &mut list,
            &put("services/web/a", r#"{"address":""}"#)
        ));
        assert!(list.accepted.is_empty());

        let slow = r#"{"address":"http://a:1","timeout":"1.5s"}"#;
        assert!(apply_event(&mut list, &put("services/slow/a", slow)));
        let timeout = list.accepted.values().next().unwrap().response_timeout;
        assert_eq!(timeout, Some(Duration::from_millis(1500)));

        let invalid_timeout = slow.replace("1.5s", "soon");
        assert!(apply_event(
            &mut list,
            &put("services/slow/a", &invalid_timeout)
        ));
        assert!(list.accepted.is_empty());

        let admin = r#"{"address":"http://a:1","path":"/admin/"}"#;
        assert!(apply_event(&mut list, &put("services/admin/a", admin)));
        assert_eq!(accepted_lines(&list), ["admin a:1 /admin"]);

        let relative = admin.replace("/admin", "admin");
        assert!(apply_event(&mut list, &put("services/admin/a", &relative)));
        assert!(
            !apply_event(&mut list, &put("services/admin", admin)),
            "an address in a reservation"
        );
        assert!(list.accepted.is_empty());

        let reserved = r#"{"path":["/admin","/staff"]}"#;
        assert!(apply_event(&mut list, &put("services/admin", reserved)));
        assert_eq!(accepted_lines(&list), ["admin reserved /admin /staff"]);
        assert!(
            !apply_event(&mut list, &put("services/admin/a", reserved)),
            "an instance without an address"
        );
    }

    const NO_LEASE: i64 = 0;
    const LEASE: i64 = 7;
    const OTHER_LEASE: i64 = 8;

    /// The key of an instance of the service `web`.
    fn announcement(instance: &str, host: &str, lease: i64) -> KeyValue {
        KeyValue {
            key: format!("services/web/{instance}").into(),
            value: format!(r#"{{"address":"{host}:1"}}"#).into(),
            lease,
            ..KeyValue::default()
        }
    }

    #[test]
    fn lost_announcements_are_kept_until_retention_ends() {
        let [a, b, c] = ["a", "b", "c"].map(|name| announcement(name, name, LEASE));
        let mut list = AnnouncementList::new(Arc::default());
        list.update(ListUpdate::All(vec![
            a.clone(),
            b,
            announcement("manual", "m", NO_LEASE),
        ]));

        // The restore loses all keys, but those with a lease are retained. Only `a` is announced
        // again.
        list.update(ListUpdate::Restored(Vec::new()));
        list.update(ListUpdate::Expired(vec![c]));
        list.update(ListUpdate::All(vec![a]));
        assert_eq!(accepted_lines(&list), ["web a:1", "web b:1", "web c:1"]);

        list.update(ListUpdate::EndRetention);
        assert_eq!(accepted_lines(&list), ["web a:1"]);
    }

    #[test]
    fn retained_announcement_is_superseded_by_one_with_the_same_address() {
        let mut list = AnnouncementList::new(Arc::default());
        list.update(ListUpdate::Expired(vec![announcement("old", "a", LEASE)]));
        list.update(ListUpdate::All(vec![announcement("new", "a", OTHER_LEASE)]));
        assert_eq!(accepted_lines(&list), ["web a:1"]);

        list.update(ListUpdate::Events(vec![event(
            EventType::Delete,
            "services/web/new",
            "",
        )]));
        assert!(list.accepted.is_empty());
    }

    #[test]
    fn another_service_supersedes_a_retained_announcement_only_if_it_is_new_at_the_address() {
        let [admin, shop, web] = ["admin", "shop", "web"].map(|service| KeyValue {
            key: format!("services/{service}/a").into(),
            ..announcement("a", "a", LEASE)
        });

        // The store keeps the key of `admin`, and loses that of `web`.
        for (before, loss) in [
            (
                vec![admin.clone(), web.clone()],
                ListUpdate::Restored(vec![admin.clone()]),
            ),
            (vec![admin.clone()], ListUpdate::Expired(vec![web])),
        ] {
            let mut list = AnnouncementList::new(Arc::default());
            list.update(ListUpdate::All(before));
            list.update(loss);
            assert_eq!(accepted_lines(&list), ["admin a:1", "web a:1"]);

            list.update(ListUpdate::All(vec![admin.clone(), shop.clone()]));
            assert_eq!(accepted_lines(&list), ["admin a:1", "shop a:1"]);
        }
    }

    #[test]
    fn the_number_of_instances_is_limited() {
        let mut list = AnnouncementList::new(Arc::default());
        for index in 0..INSTANCES_MAX + 5 {
            let value = format!(r#"{{"address":"http://web-{index}:3000"}}"#);
            apply_event(
                &mut list,
                &event(EventType::Put, &format!("services/web/{index}"), &value),
            );
        }

        assert_eq!(list.accepted.len(), INSTANCES_MAX);
        let rejected = list.rejections.lines();
        assert!(
            matches!(&rejected[..], [line] if line.ends_with("web/1028: the service has reached the limit of 1024 instances")),
            "{rejected:?}"
        );

        assert!(
            apply_event(&mut list, &event(EventType::Put, "services/web", "{}")),
            "a reservation is no instance"
        );

        apply_event(&mut list, &event(EventType::Delete, "services/web/0", ""));
        assert!(apply_event(
            &mut list,
            &event(EventType::Put, "services/web/1028", r#"{"address":"a:1"}"#)
        ));
    }

    #[test]
    fn rejection_is_removed_when_its_key_is_fixed_or_deleted() {
        let mut list = AnnouncementList::new(Arc::default());
        let paths = serde_json::json!({"path": vec!["/a"; 20_000]}).to_string();

        apply_event(&mut list, &event(EventType::Put, "services/a/1", "{}"));
        apply_event(&mut list, &event(EventType::Put, "services/b/1", "{}"));
        apply_event(&mut list, &event(EventType::Put, "services/c", &paths));
        assert_eq!(
            list.rejections.lines(),
            [
                "services/a/1: the address is missing",
                "services/b/1: the address is missing",
                "services/c: there are more paths than the limit of 16384",
            ]
        );

        let fixed = event(EventType::Put, "services/a/1", r#"{"address":"a:1"}"#);
        apply_event(&mut list, &fixed);
        apply_event(&mut list, &event(EventType::Delete, "services/b/1", ""));
        assert_eq!(list.rejections.lines().len(), 1);

        assert!(
            list.replace(fixed.kv.as_slice()).is_empty(),
            "nothing has changed"
        );
        assert!(list.rejections.lines().is_empty());
    }
}
