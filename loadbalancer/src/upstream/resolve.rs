//! Name resolution, behind a trait so that tests can replace it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;

/// Timeout for resolving a name. After a timeout, the name keeps its previous addresses.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Resolves names.
pub trait Resolve: Send + Sync + 'static {
    /// All addresses of a host, with the port.
    ///
    /// # Errors
    /// If the name is unknown, or no name server answers.
    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;
}

/// The system's resolver.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SystemResolver;

impl Resolve for SystemResolver {
    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let lookup = tokio::net::lookup_host((host, port));
            Ok(tokio::time::timeout(RESOLVE_TIMEOUT, lookup)
                .await??
                .collect())
        })
    }
}
