//! A shared pointer that shortens compile times by hiding its content from `Send` and `Sync`
//! checks.

use std::{borrow::Borrow, ops::Deref, sync::Arc};

/// Like an `Arc`, for the large structs that most futures hold.
///
/// To prove that a future is `Send`, the compiler visits every type inside it, and repeats that for
/// each method of a gRPC service. Here it stops at the trait object. The price is an indirect call
/// for each access.
pub(crate) struct Shared<T: 'static>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync> Shared<T> {
    pub(crate) fn new(value: T) -> Shared<T> {
        Shared(Arc::new(value))
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(self.0.clone())
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
