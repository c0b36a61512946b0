//! Tests of autopilot's decisions. A `Roster` is the leader's view of the members. A member whose
//! data differ from the leader's may hold the last copy of some writes.

use proptest::prelude::*;

use super::*;
use crate::{cluster::membership::rules::Change, format::types::Member};

const REAP_AFTER: Duration = Duration::from_secs(600);
/// Too short for a removal, but long enough for a member that has returned with a new ID to replace
/// its old entry.
const BRIEF_FAILURE: Duration = Duration::from_secs(6);

// The kinds of members in the notation of `parse_roster`. `JOINED_…` members joined through
// `--join`, and `ADDED_…` members were added by a client.
const JOINED_VOTER: char = 'v';
const ADDED_VOTER: char = 'V';
const JOINED_LEARNER_BEHIND: char = 'b';
const ADDED_AWAITING_VOTE: char = 'w';
const ADDED_LEARNER: char = 's';
const ADDED_NEVER_STARTED: char = 'p';

/// Builds a roster with one member for each word. A member's ID is its position, starting at 0.
///
/// A word has the form `KIND[ZONE][FAILURE][=N]`, and `=N` gives it the address of member N. For
/// example, `"v v vb! l"` is two healthy voters, a dead voter in zone `b`, and a learner.
///
/// | kind | member |
/// | --- | --- |
/// | `v` | a voter that joined through `--join` |
/// | `V` | a voter that a client added |
/// | `l` | a learner that joined through `--join`, and has caught up |
/// | `b` | a learner that joined through `--join`, and is behind |
/// | `w` | a member that a client added as a voter, and that waits for its vote |
/// | `s` | a member that a client added as a learner, and that stays one |
/// | `p` | a member that a client added, and that was never started |
///
/// | failure | for `REAP_AFTER` | for `BRIEF_FAILURE` |
/// | --- | --- | --- |
/// | silent | `!` | `?` |
/// | stalled | `#` | `~` |
///
/// A stalled member responds, but stores none of the entries that it lacks.
fn parse_roster(words: &str) -> Roster {
    let peers = words.split_whitespace().enumerate().map(|(id, word)| {
        let kind = word.chars().next().unwrap();
        let (word, address_owner) = word.split_once('=').unwrap_or((word, ""));
        let silent_for = match word.chars().last() {
            Some('!') => Some(REAP_AFTER),
            Some('?') => Some(BRIEF_FAILURE),
            _ => None,
        };
        let stalled_for = match word.chars().last() {
            Some('#') => Some(REAP_AFTER),
            Some('~') => Some(BRIEF_FAILURE),
            _ => None,
        };

        let id = id as u64;
        let member = Member {
            name: if kind == ADDED_NEVER_STARTED {
                String::new()
            } else {
                format!("n{id}")
            },
            peer_urls: vec![format!(
                "http://n{}:2380",
                address_owner.parse().unwrap_or(id)
            )],
            role: match kind {
                ADDED_VOTER | ADDED_AWAITING_VOTE | ADDED_NEVER_STARTED => MemberRole::Voter,
                ADDED_LEARNER => MemberRole::Learner,
                _ => MemberRole::Joined,
            },
            zone: word[1..].trim_end_matches(['!', '?', '#', '~']).to_owned(),
            ..Member::default()
        };
        let peer = PeerState {
            member,
            has_vote: matches!(kind, JOINED_VOTER | ADDED_VOTER),
            is_responsive: silent_for.is_none() && kind != ADDED_NEVER_STARTED,
            may_be_last_copy: false,
            is_in_sync: kind != JOINED_LEARNER_BEHIND && stalled_for.is_none(),
            stalled_for: stalled_for.filter(|_| kind != ADDED_NEVER_STARTED),
            state_duration: silent_for.unwrap_or_default(),
        };
        (id, peer)
    });

    Roster {
        peers: peers.collect(),
        learners_max: 1,
        policy: Policy {
            min_voters: 3,
            max_voters: 5,
            reap_after: Some(REAP_AFTER),
        },
    }
}

fn promote(ids: &[u64]) -> Option<AutopilotAction> {
    let ids = ids.iter().copied().collect();
    Some(AutopilotAction::Promote { ids })
}

#[test]
fn next_action_promotes_replaces_or_removes_members() {
    let replace = |id, by| Some(AutopilotAction::Replace { id, by });
    let remove = |id| Some(AutopilotAction::Remove { id });

    for (members, expected) in [
        ("v v v", None),
        // Learners become voters in pairs, up to the maximum.
        ("v l", None),
        ("v l l", promote(&[1, 2])),
        ("v v l", promote(&[2])),
        ("v v v l l l", promote(&[3, 4])),
        ("v v v l b", None),
        ("v v v l l?", None),
        ("v v v v v l l", None),
        ("v v v w", promote(&[3])),
        ("v v v w l", promote(&[3, 4])),
        ("v v v s s", None),
        // A silent voter has time to come back; then the learner takes its place.
        ("v v v? l", None),
        ("v v v! l", replace(2, 3)),
        ("v v v! b", None),
        ("v v v! s", None),
        ("v v V! l", replace(2, 3)),
        // Without a learner, it is removed if enough voters remain.
        ("v v v!", None),
        ("v v v v!", remove(3)),
        ("v v v v! v!", remove(3)),
        ("v v v v! p", remove(3)),
        // But not while others have just become silent.
        ("v v v v! v?", None),
        ("v v? v! l", None),
        ("v v v! v! v! l", None),
        // A stalled voter is replaced like a dead one, but never just removed, and puts the quorum
        // in doubt as well.
        ("v v v~ l", None),
        ("v v v# l", replace(2, 3)),
        ("v v v v#", None),
        ("v v v v! v~", None),
        ("v v v v! v#", remove(3)),
        ("v v# v! l", None),
        ("v v v! l~", None),
        ("v v v l#", None),
        // A dead learner is removed only if it joined through `--join`.
        ("v v v l!", remove(3)),
        ("v v v s!", None),
        ("v v v p", None),
        // A member that lost its data replaces itself at once.
        ("v v v? l=2", replace(2, 3)),
        ("v v v? b=2", None),
        ("v v v l=2", None),
        ("v v v! l l=2", replace(2, 4)),
        ("v v v l? l=3", remove(3)),
        ("v v v l?=2", remove(3)),
        ("v v v s?=2", None),
        // Learners are taken from the zones with the fewest voters.
        ("va vb vb! la lb lc", replace(2, 5)),
        ("va la lb", promote(&[1, 2])),
        ("va la la lb lb lc", promote(&[1, 3, 4, 5])),
        ("va vb vc la lb lc", promote(&[3, 4])),
    ] {
        assert_eq!(parse_roster(members).next_action(), expected, "{members}");
    }
}

#[test]
fn a_silent_member_is_removed_after_exactly_the_configured_time() {
    let just_before = REAP_AFTER - Duration::from_millis(1);
    for (silent_for, expected) in [
        (just_before, None),
        (REAP_AFTER, Some(AutopilotAction::Remove { id: 3 })),
    ] {
        let mut roster = parse_roster("v v v v!");
        roster.peers.get_mut(&3).unwrap().state_duration = silent_for;
        assert_eq!(roster.next_action(), expected, "{silent_for:?}");
    }
}

#[test]
fn a_last_copy_stays_until_a_node_with_its_name_has_joined() {
    for members in ["v v v! l", "v v v# l", "v v v! v", "v v l! v", "v v v! l=2"] {
        let mut roster = parse_roster(members);
        roster.peers.get_mut(&2).unwrap().may_be_last_copy = true;
        assert_eq!(roster.next_action(), None, "{members}");
        assert_eq!(
            roster.action_for_failed_member(2),
            Err(KeepReason::MayBeLastCopy)
        );
        assert_eq!(roster.plan_leave(2), Err(Refusal::Unhealthy));
    }

    // A learner with the same name shows that an operator has replaced the member.
    let mut roster = parse_roster("v v v? l");
    roster.peers.get_mut(&2).unwrap().may_be_last_copy = true;
    roster.peers.get_mut(&3).unwrap().member.name = "n2".to_owned();
    assert_eq!(
        roster.next_action(),
        Some(AutopilotAction::Replace { id: 2, by: 3 })
    );
}

#[test]
fn failed_member_is_kept_with_a_reason() {
    for (members, id, expected) in [
        ("v v v!", 2, KeepReason::TooFewVoters),
        ("v v? v! l", 2, KeepReason::QuorumInDoubt),
        ("v v v v#", 3, KeepReason::Responds),
        ("v v v p", 3, KeepReason::AddedByClient),
        ("v v v s!", 3, KeepReason::AddedByClient),
    ] {
        assert_eq!(
            parse_roster(members).action_for_failed_member(id),
            Err(expected),
            "{members}"
        );
    }

    let mut without_reaping = parse_roster("v v v! l");
    without_reaping.policy.reap_after = None;
    assert_eq!(
        (
            without_reaping.next_action(),
            without_reaping.action_for_failed_member(2)
        ),
        (None, Err(KeepReason::ReapingIsOff))
    );

    // A voter that is long gone does not keep a member that lost its data from replacing itself.
    let mut without_reaping = parse_roster("v v v v! v? l=4");
    without_reaping.policy.reap_after = None;
    assert_eq!(
        without_reaping.next_action(),
        Some(AutopilotAction::Replace { id: 4, by: 5 })
    );
}

#[test]
fn a_leaving_voter_is_replaced_or_leaves_enough_voters() {
    for (members, id, expected) in [
        ("v v v", 2, Err(Refusal::TooFewVoters)),
        ("v v v l", 2, Ok(AutopilotAction::Replace { id: 2, by: 3 })),
        ("v v v l", 3, Ok(AutopilotAction::Remove { id: 3 })),
        ("v v v v", 0, Ok(AutopilotAction::Remove { id: 0 })),
        ("v v v? v?", 0, Err(Refusal::Unhealthy)),
        ("v v v~ v~", 0, Err(Refusal::Unhealthy)),
        ("v v v", 7, Err(Refusal::NotFound)),
    ] {
        assert_eq!(parse_roster(members).plan_leave(id), expected, "{members}");
    }
}

#[test]
fn a_voter_removed_by_a_client_is_replaced_if_possible() {
    for (members, id, expected) in [
        ("v v v! l", 2, AutopilotAction::Replace { id: 2, by: 3 }),
        ("v v v", 2, AutopilotAction::Remove { id: 2 }),
        ("v v v s", 2, AutopilotAction::Remove { id: 2 }),
        ("v v v l l", 3, AutopilotAction::Remove { id: 3 }),
    ] {
        assert_eq!(
            parse_roster(members).plan_removal(id),
            expected,
            "{members}"
        );
    }
}

#[test]
fn stalled_voter_does_not_count_towards_the_quorum() {
    for (members, tolerance) in [
        ("v v v", 1),
        ("v v v~", 0),
        ("v v~ v?", -1),
        ("v v v l~", 1),
    ] {
        assert_eq!(
            parse_roster(members).failure_tolerance(),
            tolerance,
            "{members}"
        );
    }

    // A client may remove the stalled voter, but not a healthy one.
    let unused_id = 9;
    let remove = |id| parse_roster("v v v~").check(&Change::Remove { id }, unused_id);
    assert_eq!((remove(1), remove(2)), (Err(Refusal::Unhealthy), Ok(())));
}

/// Applies a decision to the members.
fn apply(roster: &mut Roster, action: &AutopilotAction) {
    match action {
        AutopilotAction::Promote { ids } => {
            for id in ids {
                roster.peers.get_mut(id).unwrap().has_vote = true;
            }
        }
        AutopilotAction::Replace { id, by } => {
            roster.peers.remove(id);
            roster.peers.get_mut(by).unwrap().has_vote = true;
        }
        AutopilotAction::Remove { id } => drop(roster.peers.remove(id)),
    }
}

fn any_roster() -> impl Strategy<Value = Roster> {
    // A repeated character makes its kind or failure more likely.
    let word = (
        "[vvvvVlllbwsp]",
        "[abc]?",
        "[!?!?#~]?",
        prop::option::weighted(0.2, 0u8..8),
    )
        .prop_map(|(kind, zone, failure, same_address)| {
            let same_address = same_address.map(|id| format!("={id}")).unwrap_or_default();
            format!("{kind}{zone}{failure}{same_address}")
        });

    (prop::collection::vec(word, 1..9), 1usize..6, 1usize..8).prop_map(|(words, min, max)| {
        // The first member is the leader, which always responds.
        let mut roster = parse_roster(&format!("v {}", words.join(" ")));
        roster.policy.min_voters = min;
        roster.policy.max_voters = max;
        roster
    })
}

proptest! {
    #[test]
    fn changes_are_safe_and_terminate(roster in any_roster()) {
        let mut roster = roster;
        // There are at most nine members, and each can be promoted once and removed once.
        for _ in 0..20 {
            let before = roster.clone();
            let Some(action) = before.next_action() else { return Ok(()) };
            apply(&mut roster, &action);

            let voter_ids = |roster: &Roster| roster.voters().map(|(id, _)| id).collect::<BTreeSet<u64>>();
            let old_voters = voter_ids(&before);
            let new_voters = voter_ids(&roster);

            // Only a failed voter loses its vote, and a stalled one only to a replacement.
            for id in old_voters.difference(&new_voters) {
                prop_assert!(!before.peers[id].is_working(), "{id} works: {action:?}");
                prop_assert!(!before.peers[id].is_responsive || new_voters.len() == old_voters.len(), "{id} answers: {action:?}");
                prop_assert!(before.is_due_for_removal(*id), "{id} is not due: {action:?}");
            }
            // Only a learner that is ready, and may become a voter, gains a vote.
            for id in new_voters.difference(&old_voters) {
                let peer = &before.peers[id];
                prop_assert!(peer.is_responsive && peer.is_in_sync, "{id} is not ready: {action:?}");
                prop_assert!(peer.member.role != MemberRole::Learner, "{id} was to stay a learner");
            }

            // An automatic promotion leaves an odd number of voters, within the maximum.
            if let AutopilotAction::Promote { ids } = &action {
                let is_automatic = ids.iter().any(|id| before.peers[id].member.role == MemberRole::Joined);
                prop_assert!(!is_automatic || new_voters.len() % 2 == 1 && new_voters.len() <= before.policy.max_voters);
                continue;
            }

            // The number of voters never falls below the minimum, and the number that may fail
            // never decreases.
            prop_assert!(new_voters.len() >= old_voters.len() || new_voters.len() >= before.policy.min_voters, "{action:?}");
            prop_assert!(roster.failure_tolerance() >= before.failure_tolerance(), "{action:?}");

            // No voter changes while the quorum is in doubt, and otherwise at most one is replaced.
            let is_in_doubt = before.failure_tolerance() < 0
                || before.voters().any(|(id, peer)| !peer.is_working() && !before.is_due_for_removal(id));
            prop_assert!(!is_in_doubt || new_voters == old_voters, "the quorum was in doubt: {action:?}");
            prop_assert!(old_voters.difference(&new_voters).count() <= 1 && new_voters.difference(&old_voters).count() <= 1);
        }
        prop_assert!(false, "no end of changes: {roster:?}");
    }
}
