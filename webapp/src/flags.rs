//! All flags of `quorate web`. [`Args`] is released and cannot grow, so new flags are beside it.

use crate::cli::{Args, Protections, RunError, serve};
use futures::future::BoxFuture;

/// Arguments of the web app.
#[derive(Debug, Clone, clap::Args)]
pub struct AllFlags {
    #[command(flatten)]
    args: Args,
    /// Protect a site that anyone can reach: allow fewer names, reject words that mix
    /// look-alike scripts, and hide the console and the metrics from visitors
    #[arg(long, env = "QUORATE_PUBLIC", help_heading = "Public site")]
    public: bool,
    /// Close registration at this number of names; 0 closes it at once [default: one name per 16
    /// KiB of the store's quota; with --public, at most 100000]
    #[arg(
        long,
        env = "QUORATE_MAX_NAMES",
        value_name = "N",
        help_heading = "Public site"
    )]
    max_names: Option<u64>,
}

impl AllFlags {
    /// Serves until `shutdown` resolves, then drains.
    ///
    /// # Errors
    /// Those of [`crate::cli::run`].
    pub fn run(self, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), RunError>> {
        let protections = Protections {
            is_public: self.public,
            names_max: self.max_names,
        };
        Box::pin(serve(self.args, protections, shutdown))
    }
}
