//! Checks whether a caller has permission for a request, including nested transactions.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::auth::Access;
use crate::{Auth, AuthError, Caller, Command, DeleteRange, KeyRange, Op, Put, Txn};

/// A request, as far as permissions depend on it.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// A command for the log.
    Command(&'a Command),
    /// A read-only transaction.
    Txn(&'a Txn),
    /// Reading or watching keys.
    Read(KeyRange<'a>),
    /// Renewing a lease. This keeps its keys alive, so it requires permission to write them.
    LeaseRenew(i64),
    /// Listing the keys of a lease.
    LeaseKeys(i64),
    /// A request that every authenticated user may make.
    User,
    /// A request that requires the role `root`.
    Admin,
    /// Listing the roles of a user. Users may list their own.
    UserGet(&'a str),
    /// Listing the permissions of a role. Users may do this for the roles that they have.
    RoleGet(&'a str),
}

/// Provides the keys of leases.
pub trait LeaseKeys {
    /// The keys attached to a lease; none if it does not exist.
    fn keys_of(&self, lease: i64) -> impl Iterator<Item = &[u8]>;
}

impl Auth {
    /// Checks whether the caller has permission for a request.
    ///
    /// While authentication is disabled, all requests are allowed. Otherwise etcd's rules apply:
    ///
    /// - Putting or deleting keys requires permission to write them, and also to read them if the
    ///   response contains their previous values.
    /// - Comparing keys requires permission to read them.
    /// - A transaction requires permission for both of its branches.
    /// - Attaching a key to a lease, renewing a lease and revoking it require permission to write
    ///   all keys of the lease.
    ///
    /// # Errors
    /// [`AuthError::UserEmpty`] for an anonymous caller, [`AuthError::OldRevision`] if the caller's
    /// credentials have changed since it authenticated, [`AuthError::PermissionDenied`] otherwise.
    pub fn check(
        &self,
        caller: &Caller,
        request: Request<'_>,
        leases: &impl LeaseKeys,
    ) -> Result<(), AuthError> {
        if !self.is_enabled() {
            return Ok(());
        }
        let (name, revision) = match caller {
            Caller::Node => return Ok(()),
            Caller::Anonymous => return Err(AuthError::UserEmpty),
            Caller::User { name, revision } => (name, *revision),
        };
        let (Some(user), Some(access)) = (self.user(name), self.access(name)) else {
            return Err(AuthError::PermissionDenied);
        };
        if revision < self.known_from(user) {
            return Err(AuthError::OldRevision);
        }
        let allowed = access.root
            || match request {
                Request::UserGet(asked) => asked == name,
                Request::RoleGet(asked) => user.roles.contains(asked),
                request => Check {
                    access,
                    leases,
                    writable: RefCell::default(),
                }
                .request(request),
            };
        allowed.then_some(()).ok_or(AuthError::PermissionDenied)
    }
}

/// Checks one request recursively.
struct Check<'a, L> {
    access: &'a Access,
    leases: &'a L,
    /// The leases whose keys have been checked. A transaction can attach very many keys to the same
    /// one.
    writable: RefCell<BTreeSet<i64>>,
}

impl<L: LeaseKeys> Check<'_, L> {
    fn request(&self, request: Request<'_>) -> bool {
        match request {
            Request::Command(command) => self.command(command),
            Request::Txn(txn) => self.txn(txn),
            Request::Read(keys) => self.access.read.covers(keys),
            Request::LeaseRenew(lease) => self.writes_lease(lease),
            Request::LeaseKeys(lease) => self.reads_lease(lease),
            Request::User => true,
            Request::Admin | Request::UserGet(_) | Request::RoleGet(_) => false,
        }
    }

    fn command(&self, command: &Command) -> bool {
        match command {
            Command::Put(put) => self.put(put),
            Command::DeleteRange(delete) => self.delete_range(delete),
            Command::Txn(txn) => self.txn(txn),
            Command::LeaseRevoke(revoke) => self.writes_lease(revoke.id),
            Command::LeaseRenew(renew) => renew.ids.iter().all(|&id| self.writes_lease(id)),
            // Compacting requires the role `root` as well, but the node that receives the request
            // checks that. A log from an earlier release can contain compactions by other users,
            // and all nodes must apply them alike.
            Command::LeaseGrant(_) | Command::Compact(_) => true,
            Command::LeaseExpire(_)
            | Command::Auth(_)
            | Command::Alarm(_)
            | Command::Standby(_) => false,
            Command::As { .. } => self.command(command.bare()),
        }
    }

    fn put(&self, put: &Put) -> bool {
        let key = KeyRange::One(&put.key);
        self.access.write.covers(key)
            && (!put.prev_kv || self.access.read.covers(key))
            && (put.lease == 0 || self.writes_lease(put.lease))
    }

    fn delete_range(&self, delete: &DeleteRange) -> bool {
        let keys = KeyRange::new(&delete.key, &delete.range_end);
        self.access.write.covers(keys) && (!delete.prev_kv || self.access.read.covers(keys))
    }

    fn txn(&self, txn: &Txn) -> bool {
        let compares = txn.compare.iter().all(|compare| {
            self.access
                .read
                .covers(KeyRange::new(&compare.key, &compare.range_end))
        });
        compares && txn.success.iter().chain(&txn.failure).all(|op| self.op(op))
    }

    fn op(&self, op: &Op) -> bool {
        match op {
            Op::Range(range) => self
                .access
                .read
                .covers(KeyRange::new(&range.key, &range.range_end)),
            Op::Put(put) => self.put(put),
            Op::DeleteRange(delete) => self.delete_range(delete),
            Op::Txn(inner) => self.txn(inner),
        }
    }

    fn writes_lease(&self, lease: i64) -> bool {
        if self.writable.borrow().contains(&lease) {
            return true;
        }
        let mut keys = self.leases.keys_of(lease);
        keys.all(|key| self.access.write.covers(KeyRange::One(key)))
            && self.writable.borrow_mut().insert(lease)
    }

    fn reads_lease(&self, lease: i64) -> bool {
        self.leases
            .keys_of(lease)
            .all(|key| self.access.read.covers(KeyRange::One(key)))
    }
}
