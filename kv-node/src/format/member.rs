//! Members and memberships.
//!
//! A `WireForm` is one version of the encoding of a value. `versions!` lists the forms of a type by
//! version number, and a value is written in the oldest one that can represent it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{FormatError, WireForm, versions, vote::LogIdV1};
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
    /// For a member that a client has added: the random ID of the data directory whose node first
    /// started as that member. Otherwise 0.
    claim: u64,
}

impl WireForm<Member> for MemberV1 {
    fn from_value(member: &Member) -> Option<MemberV1> {
        // All fields are listed, so that none is forgotten: if a field that this version cannot
        // represent is not empty, the result is `None`.
        let Member {
            name,
            peer_urls,
            client_urls,
            role,
            claim,
            zone,
            // These two are set only after `member update` has replaced the peer URLs.
            advertised_peer_urls,
            former_peer_urls,
            // Whether the member's log conflicts with the cluster's history.
            is_forked,
            protocol,
            cluster_token,
            uses_discovery,
            later: unknown_fields,
        } = member;

        let mut peer_urls = peer_urls.clone();
        if !zone.is_empty() {
            peer_urls.push(format!("{ZONE_SCHEME}{zone}"));
        }

        let is_representable = unknown_fields.is_empty()
            && advertised_peer_urls.is_empty()
            && former_peer_urls.is_empty()
            && !is_forked
            && protocol.is_none()
            && cluster_token.is_none()
            && !uses_discovery;
        is_representable.then(|| MemberV1 {
            name: name.clone(),
            peer_urls,
            client_urls: client_urls.clone(),
            role: *role,
            claim: *claim,
        })
    }

    fn into_value(mut self) -> Result<Member, FormatError> {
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

impl WireForm<Member> for MemberV2 {
    fn from_value(member: &Member) -> Option<MemberV2> {
        let json = serde_json::to_string(member);
        Some(MemberV2(json.expect("all fields can be written as JSON")))
    }

    fn into_value(self) -> Result<Member, FormatError> {
        serde_json::from_str(&self.0)
            .map_err(|error| FormatError::InvalidValue(format!("member {}: {error}", self.0)))
    }
}

/// A membership, with members of one version.
#[derive(Serialize, Deserialize)]
pub(super) struct MembersForm<M> {
    voters: Vec<BTreeSet<u64>>,
    members: BTreeMap<u64, M>,
}

impl<M: WireForm<Member>> WireForm<Members> for MembersForm<M> {
    fn from_value(members: &Members) -> Option<MembersForm<M>> {
        Some(MembersForm {
            voters: members.get_joint_config().clone(),
            members: members
                .nodes()
                .map(|(id, member)| Some((*id, M::from_value(member)?)))
                .collect::<Option<_>>()?,
        })
    }

    fn into_value(self) -> Result<Members, FormatError> {
        let members = self
            .members
            .into_iter()
            .map(|(id, form)| Ok((id, form.into_value()?)));
        let members = members.collect::<Result<BTreeMap<u64, Member>, FormatError>>()?;
        Members::new(self.voters, members)
            .map_err(|error| FormatError::InvalidValue(error.to_string()))
    }
}

versions!(Members { 1 => MembersForm<MemberV1>, 2 => MembersForm<MemberV2> });

/// A membership and the entry that set it.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredMembershipForm<M> {
    log_id: Option<LogIdV1>,
    membership: MembersForm<M>,
}

impl<M: WireForm<Member>> WireForm<StoredMembership> for StoredMembershipForm<M> {
    fn from_value(stored: &StoredMembership) -> Option<StoredMembershipForm<M>> {
        Some(StoredMembershipForm {
            log_id: WireForm::from_value(stored.log_id())?,
            membership: WireForm::from_value(stored.membership())?,
        })
    }

    fn into_value(self) -> Result<StoredMembership, FormatError> {
        Ok(StoredMembership::new(
            self.log_id.into_value()?,
            self.membership.into_value()?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{decode, encode, frame, samples};

    fn version_of(frame: &[u8]) -> u8 {
        frame[0]
    }

    /// A member with a field of a later release is written in version 2. Without that field, it is
    /// written in version 1 again.
    #[test]
    fn the_oldest_version_that_can_represent_a_value_is_written() {
        let with_unknown_field = samples::membership_with_unknown_field();
        let frame = encode(&with_unknown_field).unwrap();
        assert_eq!(version_of(&frame), 2);
        let decoded: Members = decode(&frame).unwrap();
        assert_eq!(decoded, with_unknown_field);

        let members = decoded.nodes().map(|(id, member)| {
            let no_unknown_fields = BTreeMap::new();
            (
                *id,
                Member {
                    later: no_unknown_fields,
                    ..member.clone()
                },
            )
        });
        let members: BTreeMap<u64, Member> = members.collect();
        let stripped = Members::new(decoded.get_joint_config().clone(), members).unwrap();
        assert_eq!(stripped, samples::membership());
        assert_eq!(version_of(&encode(&stripped).unwrap()), 1);
    }

    #[test]
    fn unknown_version_is_rejected_with_its_number() {
        let version = 3;
        let newer = frame::encode(version, "whatever").unwrap();
        let error = decode::<Members>(&newer).unwrap_err().to_string();
        assert!(
            error.contains("a newer release wrote this, in version 3"),
            "{error}"
        );
    }
}
