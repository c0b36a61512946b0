//! Jobs that modify stored blocks or dictionaries. They run on the writer's thread between two
//! batches, because no other thread may write.

use std::{fmt, sync::Arc};

use crate::{
    block::BlockBuilder,
    engine::{Batch, Engine},
    meta::MetaRecord,
};

/// A batch that is being prepared. The engine has everything that was queued before it.
pub(crate) struct BatchEdit<'a> {
    pub(crate) engine: &'a dyn Engine,
    /// Empty before and after a job.
    pub(crate) builder: &'a mut BlockBuilder,
    /// The meta record, which is written with the batch.
    pub(crate) meta: &'a mut MetaRecord,
    pub(crate) batch: &'a mut Batch,
}

/// A function that fills a batch, and returns whether the batch is to be written.
#[derive(Clone)]
pub(crate) struct WriterJob(pub(crate) Arc<dyn Fn(BatchEdit<'_>) -> bool + Send + Sync>);

impl fmt::Debug for WriterJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Job")
    }
}
