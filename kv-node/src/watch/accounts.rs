//! Tells watches about changes of users, roles and authentication settings.
//!
//! The state machine records each change here before it publishes later events. A stream therefore
//! needs only an atomic load to know that its permissions still hold for the events that it has.
//!
//! In the stored state, a user with a new password looks like one that was deleted and added again.
//! Only the log tells them apart, so each user that has watched gets an [`Account`] in memory.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use kv_core::{Auth, AuthCommand, Caller, Command, LogCommand, Outcome, Response, Secret};
use kv_store::Store;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The identity of a user from its creation to its deletion. A new password does not change it.
pub(crate) struct Account {
    /// The user as a caller for permission checks. Its auth revision is `u64::MAX`, so that a
    /// change of credentials never invalidates it.
    pub(crate) caller: Caller,
    /// Why the account has ended. Unset while it is valid.
    pub(crate) end: OnceLock<AccountEnd>,
}

/// Why an account no longer stands for the user of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccountEnd {
    Deleted,
    /// A snapshot, or the state that a standby has copied from its source, has other credentials,
    /// which may be those of another user.
    Replaced,
}

/// An auth revision, and the secret for tokens. Enabling authentication changes only the secret.
type AuthVersion = (u64, Option<Secret>);

/// The accounts of a node, at most one for each existing user.
pub(crate) struct Accounts {
    store: Store,
    state: Mutex<AccountsState>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct AccountsState {
    by_name: BTreeMap<String, AccountEntry>,
    /// The version at the last call of `record_users_replaced`, which has nothing to do until the
    /// version changes. `None` before the first call, and after any auth command.
    version_at_last_replacement: Option<AuthVersion>,
}

struct AccountEntry {
    account: Arc<Account>,
    /// The last known result of `credentials_version`. If a replaced state has another, the user
    /// may be a different one.
    credentials: Option<AuthVersion>,
}

/// The auth revision of a user's credentials, with the secret. `None` if the user does not exist,
/// or if authentication is disabled.
fn credentials_version(auth: &Auth, name: &str) -> Option<AuthVersion> {
    let user = auth.user(name).filter(|_| auth.is_enabled())?;
    Some((user.credentials_revision, auth.secret().copied()))
}

impl Accounts {
    pub(super) fn new(store: Store) -> Accounts {
        Accounts {
            store,
            state: Mutex::default(),
            changes: watch::Sender::new(()),
        }
    }

    /// Subscribes to the changes that may affect permissions.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The account of a user; `None` if it does not exist, or if authentication is disabled.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<Account>> {
        // Lock before reading the store. If the user is being deleted, either the store already
        // shows that, or `record_change` runs afterwards and ends the account.
        let mut state = self.state.lock();
        let credentials = self.store.auth(|auth| credentials_version(auth, name))?;

        let entry = state
            .by_name
            .entry(name.to_owned())
            .or_insert_with(|| AccountEntry {
                account: Arc::new(Account {
                    caller: Caller::User {
                        name: name.to_owned(),
                        revision: u64::MAX,
                    },
                    end: OnceLock::new(),
                }),
                credentials: Some(credentials),
            });
        Some(entry.account.clone())
    }

    /// Called by the state machine with the commands of a batch, before it publishes their events.
    pub(crate) fn record_applied<'a, 'b: 'a>(
        &self,
        commands: impl Iterator<Item = &'a LogCommand<'b>>,
        outcomes: &[Outcome],
    ) {
        for (command, outcome) in commands.zip(outcomes) {
            // `bare` removes the wrapper that names the command's caller.
            if matches!(outcome.result, Ok(Response::Auth))
                && let Some(Command::Auth(change)) = command.command().map(Command::bare)
            {
                self.record_change(change);
            }
        }
    }

    fn record_change(&self, change: &AuthCommand) {
        let mut state = self.state.lock();
        if let AuthCommand::UserDelete { name } = change
            && let Some(entry) = state.by_name.remove(name)
        {
            entry.account.end.get_or_init(|| AccountEnd::Deleted);
        }
        if let AuthCommand::UserChangePassword { name, .. } = change
            && let Some(entry) = state.by_name.get_mut(name)
        {
            entry.credentials = self.store.auth(|auth| credentials_version(auth, name));
        }

        state.version_at_last_replacement = None;
        self.changes.send_replace(());
    }

    /// Called by the state machine after it has installed a snapshot, or applied state that a
    /// standby has copied from its source. Either can replace all users, so this ends the accounts
    /// whose credentials differ.
    pub(crate) fn record_users_replaced(&self) {
        let mut state = self.state.lock();
        self.store.auth(|auth| {
            let version = (auth.revision(), auth.secret().copied());
            let previous_version = state.version_at_last_replacement.replace(version);
            if previous_version == Some(version) {
                return;
            }

            state.by_name.retain(|name, entry| {
                let credentials = credentials_version(auth, name);
                let is_same_user = credentials.is_some() && credentials == entry.credentials;
                if !is_same_user {
                    entry.account.end.get_or_init(|| AccountEnd::Replaced);
                }
                is_same_user
            });
            self.changes.send_replace(());
        });
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_store::Options;

    use super::*;
    use crate::watch::Hub;

    #[test]
    fn replaced_state_notifies_and_ends_only_accounts_with_other_credentials() {
        let store = Store::in_memory(Options::default()).unwrap();
        let hub = Hub::new(store.clone());
        let mut index = 0;
        let mut apply = |change| {
            index += 1;
            let entries = [(index, Some(Command::Auth(change).by(Caller::Node)))];
            let applied = store.apply(&entries, Bytes::new()).unwrap();
            assert_eq!(applied.outcomes[0].result, Ok(Response::Auth));
        };
        let add_user = |name: &str| AuthCommand::UserAdd {
            name: name.into(),
            password: None,
            no_password: true,
        };
        // Reports a replaced state, as after a snapshot. Returns whether subscribers are notified.
        let replacement_notifies = || {
            let changes = hub.accounts().subscribe();
            hub.replaced(store.revision());
            changes.has_changed().unwrap()
        };

        apply(add_user("root"));
        apply(add_user("alice"));
        apply(AuthCommand::UserGrantRole {
            user: "root".into(),
            role: "root".into(),
        });
        // Subscribers are notified only if the auth revision or the secret has changed.
        assert!(replacement_notifies());
        assert!(!replacement_notifies());
        apply(AuthCommand::Enable {
            secret: Secret([1; 32]),
        });
        assert!(replacement_notifies());

        // A user that was deleted and added again has other credentials, so its account ends.
        let [root, alice] = ["root", "alice"].map(|name| hub.accounts().find(name).unwrap());
        apply(AuthCommand::UserDelete {
            name: "alice".into(),
        });
        apply(add_user("alice"));
        assert!(replacement_notifies());
        assert_eq!(root.end.get(), None);
        assert_eq!(alice.end.get(), Some(&AccountEnd::Replaced));
    }
}
