//! A clothes shop made of small services. README.md shows how to run it.
//!
//! The program has one subcommand for each service, and `all` for all of them in one process.
//!
//! | module | service | writes |
//! | --- | --- | --- |
//! | [`storefront`] | the pages of the shop | |
//! | [`admin`] | the pages for staff | |
//! | [`catalogue`] | products as JSON | |
//! | [`catalogue_admin`] | changes and removes products | products, stock |
//! | [`accounts`] | registers users and logs them in | users, addresses, sessions, keys |
//! | [`orders`] | places and ships orders | orders, stock |
//! | [`payments`] | charges orders | order status |
//!
//! [`setup`] gives each of them a user of the store that can write nothing else. [`provider`]
//! simulates an external payment provider.
//!
//! The services share the rest: the [`rules`] of the shop, its [`documents`] in the store, a
//! [`cache`] of the goods, and [`token`], which checks who sends a request. [`web`] and [`backend`]
//! are for the two services with pages.

mod accounts;
mod admin;
mod backend;
mod cache;
mod catalogue;
mod catalogue_admin;
mod documents;
mod orders;
mod payments;
mod provider;
mod rules;
mod setup;
mod storefront;
mod token;
mod web;

use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use example_service::{Args, LogArgs, Service};

/// A clothes shop made of small services.
#[derive(Debug, Parser)]
#[command(version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    args: Args,
    #[command(flatten)]
    log: LogArgs,
    /// Start serving only when "shop setup" has finished; needs --secrets
    #[arg(long, global = true, env = "AFTER_SETUP")]
    after_setup: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the services' users, enable authentication, and fill the shelves; once, before
    /// anything else
    Setup,
    /// Create the passwords only, for a store that needs them to start
    Passwords,
    /// Run all services in one process, each on a free port of its own
    All {
        #[command(flatten)]
        pages: backend::Args,
        #[command(flatten)]
        payments: payments::Args,
    },
    /// Run the pages of the shop
    Storefront(backend::Args),
    /// Run the pages for staff
    Admin(backend::Args),
    /// Run the service that lists products
    Catalogue,
    /// Run the service that changes products
    CatalogueAdmin,
    /// Run the service that registers users and logs them in
    Accounts,
    /// Run the service that places and ships orders
    Orders(backend::Args),
    /// Run the service that charges orders
    Payments(payments::Args),
    /// Run a payment provider, slow and unreliable as in real life
    Provider(provider::Args),
}

fn main() -> ExitCode {
    let Cli {
        command,
        args,
        log,
        after_setup,
    } = example_service::parse();
    log.start(&args.host);
    let outcome = example_service::block_on(run(command, args, after_setup));
    // Exports buffered traces, reports the error if there is one, and returns the exit code.
    log.finish(outcome)
}

async fn run(command: Command, mut args: Args, after_setup: bool) -> anyhow::Result<()> {
    if matches!(command, Command::All { .. }) {
        // The services cannot share a port, so let the system choose one for each.
        args.listen.set_port(0);
    }

    let open_service = async |name| {
        let service = Service::open(&args, name)?;
        if after_setup {
            // `--secrets` names the folder with the services' passwords for the store.
            anyhow::ensure!(args.secrets.is_some(), "--after-setup needs --secrets");
            tracing::info!(service = name, "waiting for the setup");
            // The last step of the setup enables authentication.
            service.wait_for_login().await;
        }
        Ok(service)
    };

    match command {
        Command::Setup => setup::run(&args).await,
        Command::Passwords => {
            setup::write_passwords(args.secrets.as_deref().context("--secrets is missing")?)
        }
        Command::All { pages, payments } => tokio::try_join!(
            async { storefront::run(open_service("storefront").await?, pages.clone()).await },
            async { admin::run(open_service("admin").await?, pages.clone()).await },
            async { catalogue::run(open_service("catalogue").await?).await },
            async { catalogue_admin::run(open_service("catalogue-admin").await?).await },
            async { accounts::run(open_service("accounts").await?).await },
            async { orders::run(open_service("orders").await?, pages.clone()).await },
            async { payments::run(open_service("payments").await?, payments).await },
        )
        .map(drop),
        Command::Storefront(pages) => {
            storefront::run(open_service("storefront").await?, pages).await
        }
        Command::Admin(pages) => admin::run(open_service("admin").await?, pages).await,
        Command::Catalogue => catalogue::run(open_service("catalogue").await?).await,
        Command::CatalogueAdmin => {
            catalogue_admin::run(open_service("catalogue-admin").await?).await
        }
        Command::Accounts => accounts::run(open_service("accounts").await?).await,
        Command::Orders(args) => orders::run(open_service("orders").await?, args).await,
        Command::Payments(args) => payments::run(open_service("payments").await?, args).await,
        Command::Provider(args) => provider::run(args).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use quorate_harness::surface;

    #[test]
    fn command_line_matches_the_snapshot() {
        let entries = surface::command_line("shop", super::Cli::command());
        surface::assert_snapshot("example-shop", &entries);
    }
}
