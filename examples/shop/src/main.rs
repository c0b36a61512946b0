//! A clothes shop made of small services. README.md shows how to run it.
//!
//! The program has one subcommand for each service, and `all` for all of them in one process.
//!
//! | module | service | writes |
//! | --- | --- | --- |
//! | [`storefront`] | the pages of the shop | |
//! | [`admin`] | the page for staff | |
//! | [`catalogue`] | products as JSON | |
//! | [`catalogue_admin`] | changes products | products, stock |
//! | [`accounts`] | registers users and logs them in | users, sessions, keys |
//! | [`orders`] | places orders | orders, stock |
//! | [`payments`] | charges and ships orders | order status |
//!
//! [`setup`] gives each of them a user of the store that can write nothing else. [`provider`] stands for another company.
//!
//! The services share the rest: the [`rules`] of the shop, its [`documents`] in the store, a [`cache`] of the goods, and [`token`], which
//! checks who sends a request. [`web`] and [`backend`] are for the two services with pages.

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

use std::net::SocketAddr;

use anyhow::Context;
use clap::{Parser, Subcommand};
use example_service::{Args, Service};
use futures::future::{BoxFuture, try_join_all};

/// A clothes shop made of small services.
#[derive(Debug, Parser)]
#[command(version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    args: Args,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the services' users, enable authentication, and fill the shelves; once, before anything else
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
    /// Run the page for staff
    Admin(backend::Args),
    /// Run the service that lists products
    Catalogue,
    /// Run the service that changes products
    CatalogueAdmin,
    /// Run the service that registers users and logs them in
    Accounts,
    /// Run the service that places orders
    Orders,
    /// Run the service that charges and ships orders
    Payments(payments::Args),
    /// Run a payment provider, slow and unreliable as in real life
    Provider(provider::Args),
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    example_service::log();
    let Cli { command, args } = example_service::parse();
    let open = |name| Service::open(&args, name);
    match command {
        Command::Setup => setup::run(&args).await,
        Command::Passwords => {
            setup::write_passwords(args.secrets.as_deref().context("--secrets is missing")?)
        }
        Command::All { pages, payments } => {
            let args = Args {
                listen: SocketAddr::new(args.listen.ip(), 0),
                ..args.clone()
            };
            let open = |name| Service::open(&args, name);
            let all: [BoxFuture<'_, anyhow::Result<()>>; 7] = [
                Box::pin(storefront::run(open("storefront")?, pages.clone())),
                Box::pin(admin::run(open("admin")?, pages)),
                Box::pin(catalogue::run(open("catalogue")?)),
                Box::pin(catalogue_admin::run(open("catalogue-admin")?)),
                Box::pin(accounts::run(open("accounts")?)),
                Box::pin(orders::run(open("orders")?)),
                Box::pin(payments::run(open("payments")?, payments)),
            ];
            try_join_all(all).await.map(drop)
        }
        Command::Storefront(pages) => storefront::run(open("storefront")?, pages).await,
        Command::Admin(pages) => admin::run(open("admin")?, pages).await,
        Command::Catalogue => catalogue::run(open("catalogue")?).await,
        Command::CatalogueAdmin => catalogue_admin::run(open("catalogue-admin")?).await,
        Command::Accounts => accounts::run(open("accounts")?).await,
        Command::Orders => orders::run(open("orders")?).await,
        Command::Payments(args) => payments::run(open("payments")?, args).await,
        Command::Provider(args) => provider::run(args).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use quorate_surface::{CommandLine, Kind, check};

    /// See tests/surface/README.md.
    #[test]
    fn commands_flags_and_their_variables_remain() {
        let line = CommandLine::of("shop", super::Cli::command());
        check(Kind::Shop, &line.entries()).unwrap();
    }
}
