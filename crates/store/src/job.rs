//! Jobs that modify stored blocks or dictionaries. They run on the writer's thread between two
//! batches, because no other thread may write.

use std::{fmt, sync::Arc};

use crate::{
    block::BlockBuilder,
    engine::{Batch, Engine},
    meta::Meta,
};

/// A batch that is being prepared. The engine has everything that was queued before it.
pub(crate) struct Edit<'a> {
    pub(crate) engine: &'a dyn Engine,
    /// Empty before and after a job.
    pub(crate) builder: &'a mut BlockBuilder,
    /// The meta record, which is written with the batch.
    pub(crate) meta: &'a mut Meta,
    pub(crate) batch: &'a mut Batch,
}

/// Returns whether its batch is to be written.
#[derive(Clone)]
pub(crate) struct Job(pub(crate) Arc<dyn Fn(Edit<'_>) -> bool + Send + Sync>);

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Job")
    }
}
