//! The applied point of a store, and the first frame of a snapshot.

use bytes::Bytes;
use kv_store::SnapshotHeader;
use serde::{Deserialize, Serialize};

use super::{
    Form, FormatError,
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
            .charter
            .is_empty()
            .then(|| PointForm::without_charter(point))?
    }

    fn value(self) -> Result<RaftPoint, FormatError> {
        Ok(RaftPoint {
            last_applied: self.last_applied.value()?,
            membership: self.membership.value()?,
            charter: Bytes::new(),
        })
    }
}

impl<M: Form<Member>> PointForm<M> {
    fn without_charter(point: &RaftPoint) -> Option<PointForm<M>> {
        Some(PointForm {
            last_applied: Form::of(&point.last_applied)?,
            membership: Form::of(&point.membership)?,
        })
    }
}

/// Under [`super::protocol::Feature::Charter`].
#[derive(Serialize, Deserialize)]
struct CharteredForm<M> {
    point: PointForm<M>,
    charter: Bytes,
}

impl<M: Form<Member>> Form<RaftPoint> for CharteredForm<M> {
    fn of(point: &RaftPoint) -> Option<CharteredForm<M>> {
        Some(CharteredForm {
            point: PointForm::without_charter(point)?,
            charter: point.charter.clone(),
        })
    }

    fn value(self) -> Result<RaftPoint, FormatError> {
        Ok(RaftPoint {
            charter: self.charter,
            ..self.point.value()?
        })
    }
}

versions!(RaftPoint {
    1 => PointForm<MemberV1>,
    2 => PointForm<MemberV2>,
    3 => CharteredForm<MemberV1>,
    4 => CharteredForm<MemberV2>,
});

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
