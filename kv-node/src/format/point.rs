//! The applied point of a store, and the first frame of a snapshot.
//!
//! The applied point is the last applied log ID, with the membership and the cluster configuration
//! at that entry. A `WireForm` is one version of a value's encoding, and `versions!` numbers them.
//! A frame is an encoded value with its version and a checksum.

use bytes::Bytes;
use kv_store::SnapshotHeader;
use serde::{Deserialize, Serialize};

use super::{
    FormatError, Record, WireForm, frame,
    member::{MemberV1, MemberV2, StoredMembershipForm},
    versions,
    vote::{LogIdV1, VoteV1},
};
use crate::format::types::{Member, RaftPoint, SnapshotMeta, Vote};

#[derive(Serialize, Deserialize)]
struct PointForm<M> {
    last_applied: Option<LogIdV1>,
    membership: StoredMembershipForm<M>,
}

impl<M: WireForm<Member>> WireForm<RaftPoint> for PointForm<M> {
    fn from_value(point: &RaftPoint) -> Option<PointForm<M>> {
        // This form has no place for a configuration, so `None` selects a later version.
        if !point.cluster_config.is_empty() {
            return None;
        }
        PointForm::without_cluster_config(point)
    }

    fn into_value(self) -> Result<RaftPoint, FormatError> {
        Ok(RaftPoint {
            last_applied: self.last_applied.into_value()?,
            membership: self.membership.into_value()?,
            cluster_config: Bytes::new(),
        })
    }
}

impl<M: WireForm<Member>> PointForm<M> {
    fn without_cluster_config(point: &RaftPoint) -> Option<PointForm<M>> {
        Some(PointForm {
            last_applied: WireForm::from_value(&point.last_applied)?,
            membership: WireForm::from_value(&point.membership)?,
        })
    }
}

/// An applied point with a cluster configuration. Written only under
/// [`super::protocol::Feature::ClusterConfig`].
#[derive(Serialize, Deserialize)]
struct PointWithConfigForm<M> {
    point: PointForm<M>,
    cluster_config: Bytes,
}

impl<M: WireForm<Member>> WireForm<RaftPoint> for PointWithConfigForm<M> {
    fn from_value(point: &RaftPoint) -> Option<PointWithConfigForm<M>> {
        Some(PointWithConfigForm {
            point: PointForm::without_cluster_config(point)?,
            cluster_config: point.cluster_config.clone(),
        })
    }

    fn into_value(self) -> Result<RaftPoint, FormatError> {
        Ok(RaftPoint {
            cluster_config: self.cluster_config,
            ..self.point.into_value()?
        })
    }
}

// `MemberV1` has the fields of the first release. `MemberV2` is JSON, and can hold any field.
versions!(RaftPoint {
    1 => PointForm<MemberV1>,
    2 => PointForm<MemberV2>,
    3 => PointWithConfigForm<MemberV1>,
    4 => PointWithConfigForm<MemberV2>,
});

/// Encodes the points of successive batches. They differ only in their first field, unless the
/// members or the cluster configuration have changed.
#[derive(Default)]
pub(crate) struct PointEncoder(Option<PointTemplate>);

/// The cached encoding of all fields of a point after `last_applied`.
struct PointTemplate {
    /// The point, with `last_applied` cleared.
    point: RaftPoint,
    version: u8,
    other_fields: Vec<u8>,
}

impl PointEncoder {
    /// Encodes a point, with the same result as [`super::encode`].
    pub(crate) fn encode(&mut self, point: &RaftPoint) -> Result<Bytes, FormatError> {
        let template = match &mut self.0 {
            Some(cached) if cached.is_valid_for(point) => cached,
            outdated => outdated.insert(PointTemplate::new(point)?),
        };

        let last_applied: Option<LogIdV1> =
            WireForm::from_value(&point.last_applied).expect("each log ID has this form");
        frame::encode_with_suffix(template.version, &last_applied, &template.other_fields)
    }
}

impl PointTemplate {
    fn new(point: &RaftPoint) -> Result<PointTemplate, FormatError> {
        let point = RaftPoint {
            last_applied: None,
            ..point.clone()
        };
        let encoded = point.to_frame()?;
        let (version, [0, other_fields @ ..]) = frame::verify_and_split(&encoded)? else {
            unreachable!("each version begins with `last_applied`, and `None` is a zero")
        };

        Ok(PointTemplate {
            point,
            version,
            other_fields: other_fields.to_vec(),
        })
    }

    fn is_valid_for(&self, point: &RaftPoint) -> bool {
        self.point.membership == point.membership
            && self.point.cluster_config == point.cluster_config
    }
}

/// What a follower receives before the chunks of a snapshot.
type SnapshotPreamble = (Vote, SnapshotMeta, SnapshotHeader);

#[derive(Serialize, Deserialize)]
struct SnapshotPreambleForm<M> {
    vote: VoteV1,
    last_log_id: Option<LogIdV1>,
    last_membership: StoredMembershipForm<M>,
    /// Always empty. The field remains because it is part of the released encoding.
    id: String,
    header: SnapshotHeader,
}

impl<M: WireForm<Member>> WireForm<SnapshotPreamble> for SnapshotPreambleForm<M> {
    fn from_value((vote, meta, header): &SnapshotPreamble) -> Option<SnapshotPreambleForm<M>> {
        Some(SnapshotPreambleForm {
            vote: WireForm::from_value(vote)?,
            last_log_id: WireForm::from_value(&meta.last_log_id)?,
            last_membership: WireForm::from_value(&meta.last_membership)?,
            id: String::new(),
            header: header.clone(),
        })
    }

    fn into_value(self) -> Result<SnapshotPreamble, FormatError> {
        let meta = SnapshotMeta {
            last_log_id: self.last_log_id.into_value()?,
            last_membership: self.last_membership.into_value()?,
        };
        Ok((self.vote.into_value()?, meta, self.header))
    }
}

versions!(SnapshotPreamble { 1 => SnapshotPreambleForm<MemberV1>, 2 => SnapshotPreambleForm<MemberV2> });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{samples, types::LogId};

    #[test]
    fn cached_encoding_matches_plain_encoding_in_any_order() {
        let mut points = vec![RaftPoint::default()];
        for membership in [
            samples::membership(),
            samples::membership_with_unknown_field(),
        ] {
            // Each of these indexes is encoded in a different number of bytes.
            for (cluster_config, index) in [("", 0), ("", u64::MAX), ("a", 251), ("b", 70_000)] {
                points.push(RaftPoint {
                    last_applied: Some(LogId::new_term_index(3, index)),
                    cluster_config: cluster_config.into(),
                    ..samples::point(membership.clone())
                });
            }
        }

        let mut encoder = PointEncoder::default();
        for pair in points
            .iter()
            .flat_map(|first| points.iter().map(move |second| [first, second]))
        {
            for point in pair {
                assert_eq!(
                    encoder.encode(point).unwrap(),
                    point.to_frame().unwrap(),
                    "{pair:?}"
                );
            }
        }
    }
}
