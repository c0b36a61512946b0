//! A lending library: users, books and loans. README.md shows how it grows from one program to
//! services on several machines.
//!
//! | module | requests | documents |
//! | --- | --- | --- |
//! | [`users`] | `/users` | `library/users/` |
//! | [`books`] | `/books` | `library/books/`, `library/copies/` |
//! | [`loans`] | `/loans` | `library/loans/` |
//!
//! No module writes the documents of another one. Loans reach users and books through
//! [`dependencies`], which makes function calls if everything is one program, and HTTP requests
//! otherwise. Users and loans also have conditions on each other's documents, so that a user is
//! never removed while a loan begins. The rules of lending are in [`rules`], and [`access`] decides
//! who may send a request.

mod access;
mod books;
mod dependencies;
mod forms;
mod loans;
mod prefixes;
mod rules;
mod search;
mod setup;
mod users;

use std::process::ExitCode;

use axum::Router;
use clap::{Parser, Subcommand, ValueEnum};
use example_service::{Args, LogArgs, Service, retry};
use kv_client::Client;
use kv_process::outln;

use access::{login_router, protect};
use books::Books;
use dependencies::Dependencies;
use loans::Loans;
use users::Users;

/// A lending library.
#[derive(Debug, Parser)]
#[command(version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    args: Args,
    #[command(flatten)]
    log: LogArgs,
    /// Start serving only when "library setup" has finished; needs --secrets
    #[arg(long, global = true, env = "AFTER_SETUP")]
    after_setup: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run everything as one program
    All {
        /// Days that a book can be borrowed for
        #[arg(long, default_value_t = 14)]
        days: u32,
    },
    /// Add some users and books, if there are none
    Samples,
    /// Give the services users, books and loans a user each in the store, and enable authentication
    Setup,
    /// Turn the login for librarians on or off
    Login {
        /// Whether changes need the librarians' password
        state: LoginState,
    },
    /// Run the service that knows the users
    Users,
    /// Run the service that knows the books
    Books,
    /// Run the service that lends books
    Loans {
        /// Days that a book can be borrowed for
        #[arg(long, default_value_t = 14)]
        days: u32,
        /// Where the users and books are: the balancer
        #[arg(
            long,
            env = "BALANCER",
            value_name = "URL",
            default_value = "http://127.0.0.1:8080"
        )]
        balancer: String,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LoginState {
    /// Print a new password, which replaces any earlier one
    On,
    /// Let anybody change the library
    Off,
}

fn main() -> ExitCode {
    let cli: Cli = example_service::parse();
    cli.log.start(&cli.args.host);
    let outcome = example_service::block_on(run(&cli));
    // This logs any error, and converts the outcome to an exit code.
    cli.log.finish(outcome)
}

async fn run(cli: &Cli) -> anyhow::Result<()> {
    let no_internal_routes = Router::new();
    match &cli.command {
        Command::All { days } => run_all(open(cli, "library").await?, *days).await,
        Command::Samples => {
            let service = open(cli, "samples").await?;
            // The store may still be starting.
            let adding_samples = retry("add samples", || add_samples(&service.store));
            service.stop.run_until_cancelled(adding_samples).await;
            Ok(())
        }
        Command::Setup => setup::run(&cli.args).await,
        Command::Login { state } => switch_login(&open(cli, "root").await?.store, *state).await,
        Command::Users => {
            let service = open(cli, "users").await?;
            let public = Users::new(&service.store).router();
            let public = public.merge(login_router(&service.store));
            let router = protect(&service.store, public, no_internal_routes);
            service.serve_api(&["/users", "/login"], router).await
        }
        Command::Books => {
            let service = open(cli, "books").await?;
            let books = Books::new(&service.store);
            let router = protect(
                &service.store,
                books.clone().router(),
                books.internal_router(),
            );
            service.serve_api(&["/books"], router).await
        }
        Command::Loans { days, balancer } => {
            let service = open(cli, "loans").await?;
            let dependencies = Dependencies::remote(balancer, &service.store);
            let public = Loans::start(&service.store, dependencies, *days).router();
            let router = protect(&service.store, public, no_internal_routes);
            service.serve_api(&["/loans"], router).await
        }
    }
}

/// Prepares a service. With `--secrets`, `name` is also its user in the store.
async fn open(cli: &Cli, name: &'static str) -> anyhow::Result<Service> {
    let service = Service::open(&cli.args, name)?;
    if cli.after_setup {
        anyhow::ensure!(cli.args.secrets.is_some(), "--after-setup needs --secrets");
        service.wait_for_login().await;
    }
    Ok(service)
}

async fn run_all(service: Service, days: u32) -> anyhow::Result<()> {
    let users = Users::new(&service.store);
    let books = Books::new(&service.store);
    let dependencies = Dependencies::Local {
        users: users.clone(),
        books: books.clone(),
    };
    let loans = Loans::start(&service.store, dependencies, days);

    let public = users.router().merge(login_router(&service.store));
    let public = public.merge(books.clone().router()).merge(loans.router());
    let router = protect(&service.store, public, books.internal_router());
    let paths = ["/users", "/login", "/books", "/loans"];
    service.serve_api(&paths, router).await
}

async fn switch_login(store: &Client, state: LoginState) -> anyhow::Result<()> {
    match state {
        LoginState::On => {
            let password = access::turn_login_on(store).await?;
            outln!("{password}");
        }
        LoginState::Off => access::turn_login_off(store).await?,
    }
    Ok(())
}

async fn add_samples(store: &Client) -> anyhow::Result<()> {
    Users::new(store).add_samples().await?;
    Books::new(store).add_samples().await
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use quorate_harness::surface;

    #[test]
    fn command_line_matches_the_snapshot() {
        let entries = surface::command_line("library", super::Cli::command());
        surface::assert_snapshot("example-library", &entries);
    }
}
