//! Converts arguments to requests, including `--prefix`, `--from-key` and the other flags.

use bytes::Bytes;
use kv_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};

use super::exit::Failure;
use super::key_args::{Consistency, DelArgs, Order, RangeArgs, RevisionArgs, SortBy, WriteArgs};
use kv_client::{internals::ZERO_KEY, prefix_end};

/// `key` and `range_end` of a request. An empty key with `--prefix` or `--from-key` means every
/// key, as in etcdctl.
pub(super) fn key_bounds(
    key: &Bytes,
    range_end: Option<&Bytes>,
    prefix: bool,
    from_key: bool,
) -> (Bytes, Bytes) {
    let start_key = || {
        if key.is_empty() {
            Bytes::from_static(ZERO_KEY)
        } else {
            key.clone()
        }
    };

    if from_key {
        (start_key(), Bytes::from_static(ZERO_KEY))
    } else if prefix {
        (start_key(), prefix_end(key))
    } else {
        (key.clone(), range_end.cloned().unwrap_or_default())
    }
}

impl RangeArgs {
    /// Whether a single key is requested. If it does not exist, that is "not found" and not an
    /// empty list.
    pub(crate) fn is_single_key(&self) -> bool {
        !self.prefix && !self.from_key && self.range_end.as_ref().is_none_or(Bytes::is_empty)
    }

    /// The request to send.
    pub(crate) fn request(&self) -> RangeRequest {
        let (key, range_end) = key_bounds(
            &self.key,
            self.range_end.as_ref(),
            self.prefix,
            self.from_key,
        );

        let order = match self.order {
            None => SortOrder::None,
            Some(Order::Ascend) => SortOrder::Ascend,
            Some(Order::Descend) => SortOrder::Descend,
        };
        let target = match self.sort_by {
            None | Some(SortBy::Key) => SortTarget::Key,
            Some(SortBy::Create) => SortTarget::Create,
            Some(SortBy::Modify) => SortTarget::Mod,
            Some(SortBy::Value) => SortTarget::Value,
            Some(SortBy::Version) => SortTarget::Version,
        };

        RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev,
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: self.consistency == Consistency::Serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            ..Default::default()
        }
    }
}

impl RevisionArgs {
    /// The request with these filters, or why no key can pass them.
    pub(crate) fn apply_filters(self, request: RangeRequest) -> Result<RangeRequest, String> {
        for (kind, min, max) in [
            ("mod", self.min_mod_rev, self.max_mod_rev),
            ("create", self.min_create_rev, self.max_create_rev),
        ] {
            // A maximum of 0 means no limit.
            if max > 0 && min > max {
                return Err(format!(
                    "--min-{kind}-rev {min} is greater than --max-{kind}-rev {max}"
                ));
            }
        }

        Ok(RangeRequest {
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
            ..request
        })
    }
}

impl DelArgs {
    /// Fails if the keys are probably not those that the user means.
    pub(crate) fn check_scope(&self) -> Result<(), Failure> {
        let DeleteRangeRequest { key, range_end, .. } = self.request();
        self.scope
            .check("delete", (&key, &range_end), self.range_end.as_ref())
    }

    /// The request to send.
    pub(crate) fn request(&self) -> DeleteRangeRequest {
        let (key, range_end) = key_bounds(
            &self.key,
            self.range_end.as_ref(),
            self.prefix,
            self.from_key,
        );
        DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        }
    }
}

impl WriteArgs {
    /// The request to send, with this value.
    pub(crate) fn request(&self, value: Bytes) -> PutRequest {
        PutRequest {
            key: self.key.clone(),
            value,
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::key_bounds;

    #[test]
    fn range_flags_select_the_expected_bounds() {
        let key = Bytes::from_static(b"k");
        let end = Bytes::from_static(b"m");
        let text = |(key, end): (Bytes, Bytes)| format!("{key:?} {end:?}");
        let without_flags = |range_end: Option<&Bytes>| {
            let (prefix, from_key) = (false, false);
            text(key_bounds(&key, range_end, prefix, from_key))
        };
        let with_prefix = |key: &Bytes| {
            let (range_end, prefix, from_key) = (None, true, false);
            text(key_bounds(key, range_end, prefix, from_key))
        };
        let with_from_key = |key: &Bytes| {
            let (range_end, prefix, from_key) = (None, false, true);
            text(key_bounds(key, range_end, prefix, from_key))
        };

        assert_eq!(without_flags(None), r#"b"k" b"""#);
        assert_eq!(without_flags(Some(&end)), r#"b"k" b"m""#);
        assert_eq!(with_prefix(&key), r#"b"k" b"l""#);
        assert_eq!(with_from_key(&key), r#"b"k" b"\0""#);
        assert_eq!(with_prefix(&Bytes::new()), r#"b"\0" b"\0""#);
        assert_eq!(with_from_key(&Bytes::new()), r#"b"\0" b"\0""#);
    }
}
