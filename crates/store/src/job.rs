//! Jobs that modify stored blocks of records or compression dictionaries. Only the store's writer
//! thread may write to the storage engine, so it runs them between two of its write batches.

use std::{fmt, sync::Arc};

use crate::{
    block::BlockBuilder,
    engine::{Batch, Engine},
    meta::MetaRecord,
};

/// What a job needs to prepare a write batch. All writes queued before the job are in the engine.
pub(crate) struct BatchEdit<'a> {
    pub(crate) engine: &'a dyn Engine,
    /// Packs records into blocks. It holds no records before or after a job.
    pub(crate) builder: &'a mut BlockBuilder,
    /// The store's summary record, with the applied log position and counts of the stored data. It
    /// is written with the batch.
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
