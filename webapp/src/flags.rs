//! All flags of `quorate web`. [`Args`] is released and cannot grow, so new flags are beside it.

use crate::cli::{Args, Protections, RunError, serve};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches};
use futures::future::BoxFuture;

/// The default of `--listen` for a public site. Visitors who reached the port would bypass the
/// balancer's limits.
const PUBLIC_LISTEN: &str = "127.0.0.1:3000";

/// Arguments of the web app.
#[derive(Debug, Clone, clap::Args)]
pub struct AllFlags {
    #[command(flatten)]
    listen_source: ListenSource,
    #[command(flatten)]
    args: Args,
    /// Protect a site that anyone can reach: limit the number of names, reject words that mix
    /// look-alike scripts, hide the console and the metrics from visitors, and make --listen
    /// default to 127.0.0.1:3000
    #[arg(long, env = "QUORATE_PUBLIC", help_heading = "Public site")]
    public: bool,
    /// Close registration at this number of names; 0 closes it at once [default: with --public,
    /// 100000, or fewer if the store's quota is small; otherwise no limit]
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
    pub fn run(mut self, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), RunError>> {
        if self.public && self.listen_source.is_default {
            PUBLIC_LISTEN.clone_into(&mut self.args.listen);
        }

        let protections = Protections {
            is_public: self.public,
            names_max: self.max_names,
        };
        Box::pin(serve(self.args, protections, shutdown))
    }
}

/// Whether `--listen` has its default, which [`Args`] cannot tell. Parsing `Args` removes its
/// values from the matches, so this field must precede it.
#[derive(Debug, Clone, Copy)]
struct ListenSource {
    is_default: bool,
}

impl clap::Args for ListenSource {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for ListenSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_default = matches.value_source("listen") == Some(ValueSource::DefaultValue);
        Ok(ListenSource { is_default })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
