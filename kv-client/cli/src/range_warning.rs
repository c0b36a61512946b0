//! Warns before a range is deleted without `--range`. In `del alan turing`, the quotes around one key are probably missing.
//!
//! The deletion is not refused, because etcdctl accepts it and scripts rely on it.

use std::{io::IsTerminal, time::Duration};

use kv_process::{errln, words::count};
use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

use crate::{commands::Session, text::quoted};

/// Long enough to read the warning and press Ctrl-C.
const PAUSE: Duration = Duration::from_secs(4);
/// Each range costs a request, and a transaction can have very many.
const COUNTED_RANGES_MAX: usize = 10;

impl Session {
    /// Says how many keys each range has. In a terminal, it then leaves time to cancel.
    pub(crate) async fn warn_of_ranges(&self, deletions: &[DeleteRangeRequest]) {
        let mut may_delete = false;
        for deletion in deletions.iter().take(COUNTED_RANGES_MAX) {
            let keys = self.count_keys(deletion).await;
            may_delete |= keys != Some(0);
            errln!(
                "warning: del with two arguments deletes a range: {} from {} up to {}. Quote a key that contains spaces, or pass --range",
                keys.map_or_else(|| "all keys".to_owned(), |keys| count(keys, "key")),
                quoted(&deletion.key),
                quoted(&deletion.range_end)
            );
        }
        let uncounted = deletions.len().saturating_sub(COUNTED_RANGES_MAX);
        if uncounted > 0 {
            errln!(
                "warning: the transaction deletes {}",
                count(uncounted, "more range")
            );
        }
        if (may_delete || uncounted > 0) && std::io::stderr().is_terminal() {
            errln!("continuing in {} s; press Ctrl-C to cancel", PAUSE.as_secs());
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// A failure must not prevent the deletion: the user may have permission to write these keys, but not to read them.
    async fn count_keys(&self, deletion: &DeleteRangeRequest) -> Option<usize> {
        let request = RangeRequest {
            key: deletion.key.clone(),
            range_end: deletion.range_end.clone(),
            count_only: true,
            ..RangeRequest::default()
        };
        usize::try_from(self.client.range(request).await.ok()?.count).ok()
    }
}
