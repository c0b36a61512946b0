//! The applied point of a store, and the first frame of a snapshot.

use bytes::Bytes;
use kv_store::SnapshotHeader;
use serde::{Deserialize, Serialize};

use super::{
    Form, FormatError, Record, frame,
    member::{MemberV1, MemberV2, StoredForm},
    versions,
    vote::{LogIdV1, VoteV1},
};
use crate::format::types::{Member, RaftPoint, SnapshotMeta, Vote};

#[derive(Serialize, Deserialize)]
struct PointForm<M> {
    last_applied: Option<LogIdV1>,
    membership: StoredForm<M>,
}

impl<M: Form<Member>> Form<RaftPoint> for PointForm<M> {
    fn of(point: &RaftPoint) -> Option<PointForm<M>> {
        point
            .cluster_config
            .is_empty()
            .then(|| PointForm::without_cluster_config(point))?
    }

    fn value(self) -> Result<RaftPoint, FormatError> {
        Ok(RaftPoint {
            last_applied: self.last_applied.value()?,
            membership: self.membership.value()?,
            cluster_config: Bytes::new(),
        })
    }
}

impl<M: Form<Member>> PointForm<M> {
    fn without_cluster_config(point: &RaftPoint) -> Option<PointForm<M>> {
        Some(PointForm {
            last_applied: Form::of(&point.last_applied)?,
            membership: Form::of(&point.membership)?,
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

impl<M: Form<Member>> Form<RaftPoint> for PointWithConfigForm<M> {
    fn of(point: &RaftPoint) -> Option<PointWithConfigForm<M>> {
        Some(PointWithConfigForm {
            point: PointForm::without_cluster_config(point)?,
            cluster_config: point.cluster_config.clone(),
        })
    }

    fn value(self) -> Result<RaftPoint, FormatError> {
        Ok(RaftPoint {
            cluster_config: self.cluster_config,
            ..self.point.value()?
        })
    }
}

versions!(RaftPoint {
    1 => PointForm<MemberV1>,
    2 => PointForm<MemberV2>,
    3 => PointWithConfigForm<MemberV1>,
    4 => PointWithConfigForm<MemberV2>,
});

/// Encodes the points of successive batches. They differ only in their first field, unless the
/// members or the cluster configuration have changed.
#[derive(Default)]
pub(crate) struct PointEncoder(Option<Template>);

struct Template {
    /// The point, with `last_applied` cleared.
    point: RaftPoint,
    version: u8,
    other_fields: Vec<u8>,
}

impl PointEncoder {
    /// Encodes a point, with the same result as [`super::encode`].
    pub(crate) fn encode(&mut self, point: &RaftPoint) -> Result<Bytes, FormatError> {
        let fits = |known: &Template| {
            known.point.membership == point.membership
                && known.point.cluster_config == point.cluster_config
        };
        let template = match &mut self.0 {
            Some(known) if fits(known) => known,
            outdated => outdated.insert(Template::of(point)?),
        };
        let last_applied: Option<LogIdV1> =
            Form::of(&point.last_applied).expect("each log ID has this form");
        frame::seal_with(template.version, &last_applied, &template.other_fields)
    }
}

impl Template {
    fn of(point: &RaftPoint) -> Result<Template, FormatError> {
        let point = RaftPoint {
            last_applied: None,
            ..point.clone()
        };
        let encoded = point.to_frame()?;
        let (version, [0, other_fields @ ..]) = frame::open(&encoded)? else {
            unreachable!("each version begins with `last_applied`, and `None` is a zero")
        };
        Ok(Template {
            point,
            version,
            other_fields: other_fields.to_vec(),
        })
    }
}

/// What a follower receives before the chunks of a snapshot.
type Announced = (Vote, SnapshotMeta, SnapshotHeader);

#[derive(Serialize, Deserialize)]
struct AnnouncedForm<M> {
    vote: VoteV1,
    last_log_id: Option<LogIdV1>,
    last_membership: StoredForm<M>,
    /// Always empty.
    id: String,
    header: SnapshotHeader,
}

impl<M: Form<Member>> Form<Announced> for AnnouncedForm<M> {
    fn of((vote, meta, header): &Announced) -> Option<AnnouncedForm<M>> {
        Some(AnnouncedForm {
            vote: Form::of(vote)?,
            last_log_id: Form::of(&meta.last_log_id)?,
            last_membership: Form::of(&meta.last_membership)?,
            id: String::new(),
            header: header.clone(),
        })
    }

    fn value(self) -> Result<Announced, FormatError> {
        let meta = SnapshotMeta {
            last_log_id: self.last_log_id.value()?,
            last_membership: self.last_membership.value()?,
        };
        Ok((self.vote.value()?, meta, self.header))
    }
}

versions!(Announced { 1 => AnnouncedForm<MemberV1>, 2 => AnnouncedForm<MemberV2> });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{samples, types::LogId};

    #[test]
    fn a_point_has_the_same_bytes_after_any_other() {
        let mut points = vec![RaftPoint::default()];
        for membership in [samples::membership(), samples::later_membership()] {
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
