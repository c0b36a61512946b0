//! Decides whether a node that no client has added may join. No I/O.
//!
//! These rules stop accidents, such as a test node with an outdated --join. They do not stop an
//! intruder, who can claim any token on a peer port that requires no certificate.
//!
//! The cluster's token and its way of finding members are derived from what the members have
//! announced, and not recorded when it is created. That also covers clusters that were restored,
//! recovered, or created by an earlier release.

use kv_process::shell::shell_quote;

use crate::{cluster::bootstrap::DEFAULT_TOKEN, format::types::Member};

/// Why a node that nobody has added must not join.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Exclusion {
    #[error("its --initial-cluster-token differs from that of the members")]
    OtherToken,
    #[error("the cluster has authentication and fixed members, and requires no peer certificate")]
    NoCredentials,
}

impl Exclusion {
    /// The reason and the remedy, for the log of the node that was refused.
    pub(super) fn explain(&self, newcomer: &Member) -> String {
        format!(
            "nobody has added it, and {self}. If this is the wrong cluster, correct --join or \
             --initial-cluster, and use a new data directory. To admit the node, run \
             `quorate member add {} --peer-urls {}`, and start it again",
            shell_quote(&newcomer.name),
            shell_quote(newcomer.peer_urls.join(",")),
        )
    }
}

/// Checks a node that is not among the `members`. `lacks_credentials` is whether the cluster has
/// authentication, and the node has not had to present a peer certificate.
pub(super) fn check(
    newcomer: &Member,
    members: &[Member],
    lacks_credentials: bool,
) -> Result<(), Exclusion> {
    if members.iter().any(|member| replaces(newcomer, member)) {
        Ok(())
    } else if has_other_token(newcomer, members) {
        Err(Exclusion::OtherToken)
    } else if lacks_credentials && !is_formed_by_discovery(members) {
        Err(Exclusion::NoCredentials)
    } else {
        Ok(())
    }
}

/// Whether a node has the settings of a member that replaces itself when it loses its data.
fn replaces(newcomer: &Member, member: &Member) -> bool {
    member.uses_discovery
        && member.name == newcomer.name
        && member.cluster_token == newcomer.cluster_token
}

/// In etcd's procedure, an added member is started without the token. The default token is
/// therefore the cluster's only if all members have it.
fn has_other_token(newcomer: &Member, members: &[Member]) -> bool {
    let Some(token) = newcomer.cluster_token.as_deref() else {
        return false;
    };
    let chosen_tokens: Vec<&str> = members
        .iter()
        .filter_map(|member| member.cluster_token.as_deref())
        .filter(|token| *token != DEFAULT_TOKEN)
        .collect();
    if !chosen_tokens.is_empty() {
        return !chosen_tokens.contains(&token);
    }

    // A member that runs an earlier release may have any token.
    let hides_token =
        |member: &Member| member.has_announced_itself() && member.cluster_token.is_none();
    token != DEFAULT_TOKEN && !members.iter().any(hides_token)
}

/// Whether at least half of the members use discovery, among those that have announced whether
/// they do. One such member does not open a fixed cluster, and a first node without `--join` does
/// not close a cluster that has grown from it.
fn is_formed_by_discovery(members: &[Member]) -> bool {
    let is_fixed = |member: &&Member| !member.uses_discovery && member.cluster_token.is_some();
    let fixed_count = members.iter().filter(is_fixed).count();
    let discovering = members.iter().filter(|member| member.uses_discovery);
    discovering.count() >= fixed_count.max(1)
}

#[cfg(test)]
mod tests {
    use super::{Exclusion::*, *};

    /// Parses `NAME:TOKEN`. A leading `+` stands for `--join`, the token `-` for the default, and
    /// `?` for an earlier release.
    fn member(text: &str) -> Member {
        let (name, token) = text.trim_start_matches('+').split_once(':').unwrap();
        Member {
            name: name.to_owned(),
            client_urls: vec![format!("http://{name}:2379")],
            uses_discovery: text.starts_with('+'),
            cluster_token: (token != "?").then(|| token.replace('-', DEFAULT_TOKEN)),
            ..Member::default()
        }
    }

    fn decide(newcomer: &str, members: &str, lacks_credentials: bool) -> Result<(), Exclusion> {
        let members: Vec<Member> = members.split(' ').map(member).collect();
        check(&member(newcomer), &members, lacks_credentials)
    }

    #[test]
    fn a_node_needs_the_token_of_the_members() {
        for (newcomer, members, expected) in [
            ("+x:-", "a:- b:-", Ok(())),
            ("+x:prod", "a:prod b:-", Ok(())),
            ("+x:test", "a:- b:-", Err(OtherToken)),
            ("+x:test", "+a:prod +b:prod", Err(OtherToken)),
            ("+x:-", "a:prod b:-", Err(OtherToken)),
            // A member's name is not enough, but all of its settings are.
            ("+b:test", "+a:prod +b:prod", Err(OtherToken)),
            ("+b:-", "a:prod b:-", Err(OtherToken)),
            ("+b:-", "+a:prod +b:-", Ok(())),
            // During an upgrade, only the tokens that are known count.
            ("x:?", "a:prod b:?", Ok(())),
            ("+x:prod", "a:- b:?", Ok(())),
            ("+x:test", "a:prod b:?", Err(OtherToken)),
        ] {
            let lacks_credentials = false;
            let decision = decide(newcomer, members, lacks_credentials);
            assert_eq!(decision, expected, "{newcomer} joins {members}");
        }
    }

    #[test]
    fn a_node_without_credentials_joins_only_a_cluster_that_uses_discovery() {
        for (newcomer, members, expected) in [
            ("+x:-", "+a:- +b:- +c:-", Ok(())),
            ("+x:-", "a:- +b:-", Ok(())),
            ("x:?", "+a:- b:? c:?", Ok(())),
            ("+c:-", "a:- b:- +c:-", Ok(())),
            ("+x:-", "a:- b:- +c:-", Err(NoCredentials)),
            ("+a:-", "a:- b:- c:-", Err(NoCredentials)),
            ("x:?", "a:- b:? c:?", Err(NoCredentials)),
        ] {
            let lacks_credentials = true;
            let decision = decide(newcomer, members, lacks_credentials);
            assert_eq!(decision, expected, "{newcomer} joins {members}");
        }
    }
}
