//! Members and memberships.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Form, FormatError, versions, vote::LogIdV1};
use crate::format::types::{Member, MemberRole, StoredMembership};

/// The voters (two sets during a change) and all members by ID.
type Members = openraft::Membership<u64, Member>;

/// Prefix of an additional last peer URL that contains the member's zone, because version 1 is
/// older than zones.
const ZONE_SCHEME: &str = "zone:";

/// A member with the fields of the first release.
#[derive(Serialize, Deserialize)]
pub(super) struct MemberV1 {
    name: String,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
    role: MemberRole,
    claim: u64,
}

impl Form<Member> for MemberV1 {
    fn of(member: &Member) -> Option<MemberV1> {
        // All fields are listed, so that none is forgotten: if a field that this version cannot
        // represent is not empty, the result is `None`.
        let Member {
            name,
            peer_urls,
            client_urls,
            role,
            claim,
            zone,
            advertised_peer_urls,
            former_peer_urls,
            is_forked,
            later,
        } = member;
        let mut peer_urls = peer_urls.clone();
        if !zone.is_empty() {
            peer_urls.push(format!("{ZONE_SCHEME}{zone}"));
        }
        let fits = later.is_empty()
            && advertised_peer_urls.is_empty()
            && former_peer_urls.is_empty()
            && !is_forked;
        fits.then(|| MemberV1 {
            name: name.clone(),
            peer_urls,
            client_urls: client_urls.clone(),
            role: *role,
            claim: *claim,
        })
    }

    fn value(mut self) -> Result<Member, FormatError> {
        let zone = self.peer_urls.pop_if(|url| url.starts_with(ZONE_SCHEME));
        Ok(Member {
            name: self.name,
            peer_urls: self.peer_urls,
            client_urls: self.client_urls,
            role: self.role,
            claim: self.claim,
            zone: zone.map_or_else(String::new, |zone| zone[ZONE_SCHEME.len()..].to_owned()),
            ..Member::default()
        })
    }
}

/// A member as JSON with all its fields, even unknown ones, as in identities and control calls.
#[derive(Serialize, Deserialize)]
pub(super) struct MemberV2(String);

impl Form<Member> for MemberV2 {
    fn of(member: &Member) -> Option<MemberV2> {
        let json = serde_json::to_string(member);
        Some(MemberV2(json.expect("all fields can be written as JSON")))
    }

    fn value(self) -> Result<Member, FormatError> {
        serde_json::from_str(&self.0)
            .map_err(|error| FormatError::Value(format!("member {}: {error}", self.0)))
    }
}

/// A membership, with members of one version.
#[derive(Serialize, Deserialize)]
pub(super) struct MembersForm<M> {
    voters: Vec<BTreeSet<u64>>,
    members: BTreeMap<u64, M>,
}

impl<M: Form<Member>> Form<Members> for MembersForm<M> {
    fn of(members: &Members) -> Option<MembersForm<M>> {
        let form = |(id, member): (&u64, &Member)| Some((*id, M::of(member)?));
        Some(MembersForm {
            voters: members.get_joint_config().clone(),
            members: members.nodes().map(form).collect::<Option<_>>()?,
        })
    }

    fn value(self) -> Result<Members, FormatError> {
        let member = |(id, form): (u64, M)| Ok((id, form.value()?));
        let members = self.members.into_iter().map(member);
        let members = members.collect::<Result<BTreeMap<u64, Member>, FormatError>>()?;
        Members::new(self.voters, members).map_err(|error| FormatError::Value(error.to_string()))
    }
}

versions!(Members { 1 => MembersForm<MemberV1>, 2 => MembersForm<MemberV2> });

/// A membership and the entry that set it.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredForm<M> {
    log_id: Option<LogIdV1>,
    membership: MembersForm<M>,
}

impl<M: Form<Member>> Form<StoredMembership> for StoredForm<M> {
    fn of(stored: &StoredMembership) -> Option<StoredForm<M>> {
        Some(StoredForm {
            log_id: Form::of(stored.log_id())?,
            membership: Form::of(stored.membership())?,
        })
    }

    fn value(self) -> Result<StoredMembership, FormatError> {
        Ok(StoredMembership::new(
            self.log_id.value()?,
            self.membership.value()?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{decode, encode, frame, samples};

    /// A member with a field of a later release is written in version 2. Without that field, it is
    /// written in version 1 again.
    #[test]
    fn the_oldest_version_that_can_represent_a_value_is_written() {
        let later = samples::later_membership();
        let frame = encode(&later).unwrap();
        assert_eq!(frame[0], 2);
        let read: Members = decode(&frame).unwrap();
        assert_eq!(read, later);
        let members = read.nodes().map(|(id, member)| {
            let later = BTreeMap::new();
            (
                *id,
                Member {
                    later,
                    ..member.clone()
                },
            )
        });
        let members: BTreeMap<u64, Member> = members.collect();
        let without = Members::new(read.get_joint_config().clone(), members).unwrap();
        assert_eq!(without, samples::membership());
        assert_eq!(encode(&without).unwrap()[0], 1);
    }

    #[test]
    fn a_newer_version_is_refused_by_name() {
        let newer = frame::seal(3, "whatever").unwrap();
        let error = decode::<Members>(&newer).unwrap_err().to_string();
        assert!(
            error.contains("a newer release wrote this, in version 3"),
            "{error}"
        );
    }
}
