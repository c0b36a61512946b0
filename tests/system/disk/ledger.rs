//! Writes keys, leases and users, and tracks the states that a node may return afterwards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_client::{Client, Error};
use kv_proto::authpb::UserAddOptions;
use kv_proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserListRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};

/// Each value begins with this byte, which makes it quick to find in a file.
const VALUE_MARKER: u8 = 0xa5;
/// The number of leading bytes that identify a value.
pub(super) const VALUE_PREFIX_BYTES: usize = 16;
/// A value of this size has a block to itself.
pub(super) const LARGE_VALUE_BYTES: usize = 9000;
const MEDIUM_VALUE_BYTES: usize = 700;
const SMALL_VALUE_BYTES: usize = 40;
const NO_LEASE: i64 = 0;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    Key(String),
    Lease(i64),
    User(String),
}

/// The state of a key. Leases and users have the default state, because only their existence is
/// checked.
#[derive(Clone, Default)]
pub(super) struct ItemState {
    value: Bytes,
    lease: i64,
    /// The revision of the last write. `None` allows any, as after a write without a response.
    revision: Option<i64>,
}

impl ItemState {
    fn allows(&self, actual: &ItemState) -> bool {
        self.value == actual.value
            && self.lease == actual.lease
            && (self.revision.is_none() || self.revision == actual.revision)
    }
}

pub(super) type Contents = BTreeMap<Item, ItemState>;

/// The expected contents of the store, according to the writes so far.
#[derive(Clone, Default)]
pub(super) struct Ledger {
    /// The states that each item may have: one after an acknowledged write, and one more for each
    /// write without a response. `None` means that the item does not exist.
    allowed_states: BTreeMap<Item, Vec<Option<ItemState>>>,
    attempted_writes: i64,
}

impl Ledger {
    /// Makes the next `count` writes of a fixed, endless sequence. The future is safe to cancel.
    pub(super) async fn write(&mut self, client: &Client, count: usize) -> Result<(), Error> {
        for _ in 0..count {
            self.attempted_writes += 1;
            let step = self.attempted_writes;
            let key_of_step = |step: i64| format!("key-{step:04}");
            let new_key = key_of_step(step);
            let old_key = key_of_step(step - 13);
            let previous_lease = step - 1;
            // The outcome of a write without a response is unknown, so no later write relies on it.
            let certainly_exists = |item| {
                matches!(
                    self.allowed_states.get(&item).map(Vec::as_slice),
                    Some([Some(_)])
                )
            };

            // Each cycle of ten steps grants a lease, attaches a key to it, adds a user, overwrites
            // one large value of the previous cycle and deletes another. The other steps write
            // large values.
            match step % 10 {
                1 => self.grant_lease(client, step).await?,
                2 if certainly_exists(Item::Lease(previous_lease)) => {
                    self.put(
                        client,
                        new_key,
                        random_value(step, SMALL_VALUE_BYTES),
                        previous_lease,
                    )
                    .await?
                }
                4 => self.add_user(client, format!("user-{step}")).await?,
                6 if certainly_exists(Item::Key(old_key.clone())) => {
                    self.put(
                        client,
                        old_key,
                        random_value(step, MEDIUM_VALUE_BYTES),
                        NO_LEASE,
                    )
                    .await?
                }
                8 if certainly_exists(Item::Key(old_key.clone())) => {
                    self.delete(client, old_key).await?
                }
                _ => {
                    self.put(
                        client,
                        new_key,
                        random_value(step, LARGE_VALUE_BYTES),
                        NO_LEASE,
                    )
                    .await?
                }
            }
        }
        Ok(())
    }

    pub(super) async fn put(
        &mut self,
        client: &Client,
        key: String,
        value: Bytes,
        lease: i64,
    ) -> Result<(), Error> {
        let mut state = ItemState {
            value: value.clone(),
            lease,
            revision: None,
        };
        let allowed = self.record_pending_write(Item::Key(key.clone()), Some(state.clone()));

        let request = PutRequest {
            key: key.into(),
            value,
            lease,
            ..Default::default()
        };
        state.revision = Some(client.put(request).await?.header.unwrap().revision);
        *allowed = vec![Some(state)];
        Ok(())
    }

    pub(super) async fn delete(&mut self, client: &Client, key: String) -> Result<(), Error> {
        let allowed = self.record_pending_write(Item::Key(key.clone()), None);
        client
            .delete_range(DeleteRangeRequest {
                key: key.into(),
                ..Default::default()
            })
            .await?;
        *allowed = vec![None];
        Ok(())
    }

    async fn grant_lease(&mut self, client: &Client, id: i64) -> Result<(), Error> {
        let allowed = self.record_pending_write(Item::Lease(id), Some(ItemState::default()));
        let ttl_beyond_any_test_s = 1_000_000;
        client.lease_grant(ttl_beyond_any_test_s, id).await?;
        allowed.retain(Option::is_some);
        Ok(())
    }

    async fn add_user(&mut self, client: &Client, name: String) -> Result<(), Error> {
        let allowed =
            self.record_pending_write(Item::User(name.clone()), Some(ItemState::default()));
        let options = Some(UserAddOptions { no_password: true });
        client
            .user_add(AuthUserAddRequest {
                name,
                options,
                ..Default::default()
            })
            .await?;
        allowed.retain(Option::is_some);
        Ok(())
    }

    /// Allows `state` in addition to the earlier states of an item, and returns all of them. The
    /// caller removes the earlier ones once the write is acknowledged.
    fn record_pending_write(
        &mut self,
        item: Item,
        state: Option<ItemState>,
    ) -> &mut Vec<Option<ItemState>> {
        let allowed = self
            .allowed_states
            .entry(item)
            .or_insert_with(|| vec![None]);
        allowed.push(state);
        allowed
    }

    /// The items that are missing, have another state, or should not exist.
    pub(super) fn differences(&self, actual: &Contents) -> BTreeSet<Item> {
        let items = self.allowed_states.keys().chain(actual.keys());
        items
            .filter(|item| !self.is_allowed(item, actual.get(*item)))
            .cloned()
            .collect()
    }

    fn is_allowed(&self, item: &Item, actual: Option<&ItemState>) -> bool {
        let mut allowed = self.allowed_states.get(item).into_iter().flatten();
        allowed.any(|state| match (state, actual) {
            (Some(state), Some(actual)) => state.allows(actual),
            (state, actual) => state.is_none() && actual.is_none(),
        })
    }

    /// Allows any revision for the keys written so far.
    pub(super) fn forget_revisions(&mut self) {
        for state in self.allowed_states.values_mut().flatten().flatten() {
            state.revision = None;
        }
    }

    /// The large values that are known to be current.
    pub(super) fn large_values(&self) -> impl Iterator<Item = &[u8]> {
        self.allowed_states
            .values()
            .filter_map(|allowed| match allowed.as_slice() {
                [Some(state)] if state.value.len() == LARGE_VALUE_BYTES => Some(&*state.value),
                _ => None,
            })
    }

    /// Each key that was written, with its last value, or `None` if it was deleted.
    pub(super) fn keys(&self) -> impl Iterator<Item = (&str, Option<&[u8]>)> {
        self.allowed_states
            .iter()
            .filter_map(|(item, allowed)| match item {
                Item::Key(key) => Some((
                    key.as_str(),
                    allowed.last()?.as_ref().map(|state| &*state.value),
                )),
                _ => None,
            })
    }
}

/// Reads everything that a ledger can have written.
pub(super) async fn read_all(client: &Client) -> Result<Contents, Error> {
    let mut contents = read_keys(client, "key-", "key.").await?;
    contents.extend(read_leases_and_users(client).await?);
    Ok(contents)
}

pub(super) async fn read_keys(
    client: &Client,
    key: &str,
    range_end: &str,
) -> Result<Contents, Error> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..Default::default()
    };

    let mut contents = Contents::new();
    for kv in client.range(request).await?.kvs {
        let state = ItemState {
            value: kv.value,
            lease: kv.lease,
            revision: Some(kv.mod_revision),
        };
        contents.insert(
            Item::Key(String::from_utf8_lossy(&kv.key).into_owned()),
            state,
        );
    }
    Ok(contents)
}

pub(super) async fn read_leases_and_users(client: &Client) -> Result<Contents, Error> {
    let users = client.user_list(AuthUserListRequest {}).await?.users;
    let leases = client.lease_leases().await?.leases;
    let leases = leases.iter().map(|lease| Item::Lease(lease.id));
    let items = leases.chain(users.into_iter().map(Item::User));
    Ok(items.map(|item| (item, ItemState::default())).collect())
}

/// Bytes that cannot be compressed, and so are stored as they are.
pub(super) fn random_value(seed: i64, length: usize) -> Bytes {
    use rand::{Rng, SeedableRng, rngs::SmallRng};
    let mut bytes = vec![VALUE_MARKER; length];
    SmallRng::seed_from_u64(seed.cast_unsigned()).fill_bytes(&mut bytes[1..]);
    bytes.into()
}

/// All places in a file at which [`random_value`] may begin, with the bytes there.
pub(super) fn find_value_prefixes(file: &[u8]) -> impl Iterator<Item = (&[u8], usize)> {
    file.windows(VALUE_PREFIX_BYTES)
        .zip(0..)
        .filter(|(prefix, _)| prefix[0] == VALUE_MARKER)
}
