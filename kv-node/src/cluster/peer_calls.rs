//! Asks all other members at once, and decides at which addresses.
//!
//! A member can have several peer URLs, and former ones while it moves. Each caller names the
//! [`AddressPolicy`] that suits its question.
//!
//! [`ask_all`] waits for every member. A caller that also asks nodes outside the membership, and
//! handles each response as it arrives, takes only its addresses from [`distinct_urls`].

use std::collections::BTreeSet;

use futures::future::join_all;

use crate::{consensus::peer::network::Network, format::types::Member};

/// Which addresses of a member are asked.
#[derive(Clone, Copy)]
pub(crate) enum AddressPolicy<'a> {
    /// Only [`Member::address`], the first URL at which the member's node is expected.
    Expected,
    /// All peer URLs that the membership lists.
    Current,
    /// The current peer URLs, and then the former ones, at which a moving member may still run.
    CurrentAndFormer,
    /// The first peer URL according to the network's address book.
    AddressBook(&'a Network),
}

impl AddressPolicy<'_> {
    /// The URLs of one member, in the order in which they are tried.
    fn urls_of(self, id: u64, member: &Member) -> Vec<String> {
        match self {
            Self::Expected => Vec::from_iter(member.address().cloned()),
            Self::Current => member.peer_urls.clone(),
            Self::CurrentAndFormer => {
                let urls = member.peer_urls.iter().chain(&member.former_peer_urls);
                urls.cloned().collect()
            }
            Self::AddressBook(network) => Vec::from_iter(network.peer_url(id, member)),
        }
    }
}

/// A member at one of its addresses.
pub(crate) struct Peer {
    pub id: u64,
    pub name: String,
    pub url: String,
}

/// Asks the members concurrently, and returns their answers in the order of `members`.
///
/// The addresses of a member are tried one after another, until `ask` returns an answer. `ask` is
/// responsible for the timeout.
pub(crate) async fn ask_all<T, F>(
    members: &[(u64, Member)],
    policy: AddressPolicy<'_>,
    ask: impl Fn(Peer) -> F,
) -> Vec<T>
where
    F: Future<Output = Option<T>>,
{
    let mut calls = Vec::new();
    for (id, member) in members {
        calls.push(ask_member(*id, member, policy, &ask));
    }

    join_all(calls).await.into_iter().flatten().collect()
}

async fn ask_member<T, F>(
    id: u64,
    member: &Member,
    policy: AddressPolicy<'_>,
    ask: &impl Fn(Peer) -> F,
) -> Option<T>
where
    F: Future<Output = Option<T>>,
{
    for url in policy.urls_of(id, member) {
        let name = member.name.clone();
        if let Some(answer) = ask(Peer { id, name, url }).await {
            return Some(answer);
        }
    }
    None
}

/// The addresses of these members together with `extra_urls`, each once.
pub(crate) fn distinct_urls<'a>(
    members: impl IntoIterator<Item = (&'a u64, &'a Member)>,
    policy: AddressPolicy<'_>,
    extra_urls: impl IntoIterator<Item = String>,
) -> BTreeSet<String> {
    let member_urls = members
        .into_iter()
        .flat_map(|(id, member)| policy.urls_of(*id, member));
    member_urls.chain(extra_urls).collect()
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use parking_lot::Mutex;

    use super::*;

    fn member(current_urls: &[&str], former_urls: &[&str]) -> Member {
        Member {
            peer_urls: current_urls.iter().map(ToString::to_string).collect(),
            former_peer_urls: former_urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        }
    }

    #[test]
    fn each_policy_selects_its_addresses_of_a_moving_member() {
        let moving = member(&["b", "c"], &["a"]);
        let urls = |policy: AddressPolicy<'_>| policy.urls_of(1, &moving);

        assert_eq!(urls(AddressPolicy::Expected), ["a"]);
        assert_eq!(urls(AddressPolicy::Current), ["b", "c"]);
        assert_eq!(urls(AddressPolicy::CurrentAndFormer), ["b", "c", "a"]);
    }

    #[tokio::test]
    async fn a_member_is_asked_at_one_address_after_another_until_it_answers() {
        let members = [
            (1, member(&["down-1", "up-1", "unused"], &[])),
            (2, member(&["down-2"], &[])),
            (3, member(&["up-3"], &[])),
        ];
        let asked = Mutex::new(Vec::new());

        let answers = ask_all(&members, AddressPolicy::Current, |peer| {
            asked.lock().push(peer.url.clone());
            ready(peer.url.starts_with("up").then_some(peer.id))
        })
        .await;

        assert_eq!(answers, [1, 3]);
        assert_eq!(*asked.lock(), ["down-1", "up-1", "down-2", "up-3"]);
    }
}
