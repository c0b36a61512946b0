//! Checks whether a caller has permission for a request, including nested transactions.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::auth::{RangeSet, UserAccess};
use crate::{Auth, AuthError, Caller, Command, DeleteRange, KeyRange, Op, Put, Txn};

/// A request, as far as permissions depend on it.
#[derive(Clone, Copy, Debug)]
pub enum AccessRequest<'a> {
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
        request: AccessRequest<'_>,
        leases: &impl LeaseKeys,
    ) -> Result<(), AuthError> {
        self.check_with_lease_coverage(caller, request, |lease, permitted| {
            leases
                .keys_of(lease)
                .all(|key| permitted.covers(KeyRange::One(key)))
        })
    }

    /// Like [`Auth::check`]. `covers_lease` tells whether a set of permitted key ranges contains
    /// all keys of the lease with the given ID.
    pub(crate) fn check_with_lease_coverage(
        &self,
        caller: &Caller,
        request: AccessRequest<'_>,
        covers_lease: impl Fn(i64, &RangeSet) -> bool,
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
        // `revision` is the auth revision at which the caller logged in.
        if revision < self.min_login_revision(user) {
            return Err(AuthError::OldRevision);
        }

        let is_allowed = access.is_root
            || match request {
                AccessRequest::UserGet(requested) => requested == name,
                AccessRequest::RoleGet(requested) => user.roles.contains(requested),
                request => {
                    let checker = PermissionChecker {
                        access,
                        covers_lease,
                        writable_leases: RefCell::default(),
                    };
                    checker.allows_request(request)
                }
            };
        if is_allowed {
            Ok(())
        } else {
            Err(AuthError::PermissionDenied)
        }
    }
}

/// Checks one request recursively.
struct PermissionChecker<'a, L> {
    access: &'a UserAccess,
    covers_lease: L,
    /// Caches the leases whose keys were found writable, because a transaction can attach very many
    /// keys to the same lease.
    writable_leases: RefCell<BTreeSet<i64>>,
}

impl<L: Fn(i64, &RangeSet) -> bool> PermissionChecker<'_, L> {
    fn allows_request(&self, request: AccessRequest<'_>) -> bool {
        match request {
            AccessRequest::Command(command) => self.allows_command(command),
            AccessRequest::Txn(txn) => self.allows_txn(txn),
            AccessRequest::Read(keys) => self.access.read.covers(keys),
            AccessRequest::LeaseRenew(lease) => self.can_write_lease_keys(lease),
            AccessRequest::LeaseKeys(lease) => self.can_read_lease_keys(lease),
            AccessRequest::User => true,
            AccessRequest::Admin | AccessRequest::UserGet(_) | AccessRequest::RoleGet(_) => false,
        }
    }

    fn allows_command(&self, command: &Command) -> bool {
        match command {
            Command::Put(put) => self.allows_put(put),
            Command::DeleteRange(delete) => self.allows_delete_range(delete),
            Command::Txn(txn) => self.allows_txn(txn),
            Command::LeaseRevoke(revoke) => self.can_write_lease_keys(revoke.id),
            Command::LeaseRenew(renew) => renew.ids.iter().all(|&id| self.can_write_lease_keys(id)),
            // Compacting requires the role `root` as well, but the node that receives the request
            // checks that. A log from an earlier release can contain compactions by other users,
            // and all nodes must apply them alike.
            Command::LeaseGrant(_) | Command::Compact(_) => true,
            Command::LeaseExpire(_)
            | Command::Auth(_)
            | Command::Alarm(_)
            | Command::Standby(_) => false,
            // `Command::As` wraps a command with its caller, and `bare` unwraps it.
            Command::As { .. } => self.allows_command(command.bare()),
        }
    }

    fn allows_put(&self, put: &Put) -> bool {
        let key = KeyRange::One(&put.key);
        self.access.write.covers(key)
            && (!put.prev_kv || self.access.read.covers(key))
            && (put.lease == 0 || self.can_write_lease_keys(put.lease))
    }

    fn allows_delete_range(&self, delete: &DeleteRange) -> bool {
        let keys = KeyRange::new(&delete.key, &delete.range_end);
        self.access.write.covers(keys) && (!delete.prev_kv || self.access.read.covers(keys))
    }

    fn allows_txn(&self, txn: &Txn) -> bool {
        let can_compare = txn.compare.iter().all(|compare| {
            self.access
                .read
                .covers(KeyRange::new(&compare.key, &compare.range_end))
        });
        can_compare
            && txn
                .success
                .iter()
                .chain(&txn.failure)
                .all(|op| self.allows_op(op))
    }

    fn allows_op(&self, op: &Op) -> bool {
        match op {
            Op::Range(range) => self
                .access
                .read
                .covers(KeyRange::new(&range.key, &range.range_end)),
            Op::Put(put) => self.allows_put(put),
            Op::DeleteRange(delete) => self.allows_delete_range(delete),
            Op::Txn(inner) => self.allows_txn(inner),
        }
    }

    fn can_write_lease_keys(&self, lease: i64) -> bool {
        if self.writable_leases.borrow().contains(&lease) {
            return true;
        }

        let is_writable = (self.covers_lease)(lease, &self.access.write);
        if is_writable {
            self.writable_leases.borrow_mut().insert(lease);
        }
        is_writable
    }

    fn can_read_lease_keys(&self, lease: i64) -> bool {
        (self.covers_lease)(lease, &self.access.read)
    }
}
