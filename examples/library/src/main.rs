//! A lending library: users, books and loans. README.md shows how it grows from one program to
//! services on several machines.
//!
//! | module | requests | documents |
//! | --- | --- | --- |
//! | [`users`] | `/users` | `library/users/` |
//! | [`books`] | `/books` | `library/books/`, `library/copies/` |
//! | [`loans`] | `/loans` | `library/loans/` |
//!
//! No module reads the documents of another one. Loans reach users and books through
//! [`dependencies`], which makes function calls if everything is one program, and HTTP requests
//! otherwise. The rules of lending are in [`rules`].

mod books;
mod dependencies;
mod loans;
mod password;
mod rules;
mod search;
mod users;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use example_service::{Args, LogArgs, Service, retry};
use kv_client::Client;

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

fn main() -> ExitCode {
    let Cli { command, args, log } = example_service::parse();
    log.start(&args.host);
    let outcome = example_service::block_on(run(command, args));
    // This logs any error, and converts the outcome to an exit code.
    log.finish(outcome)
}

async fn run(command: Command, args: Args) -> anyhow::Result<()> {
    match command {
        Command::All { days } => {
            let service = Service::open(&args, "library")?;
            let users = Users::new(&service.store);
            let books = Books::new(&service.store);
            let dependencies = Dependencies::Local {
                users: users.clone(),
                books: books.clone(),
            };
            let loans = Loans::start(&service.store, dependencies, days);

            let router = users.router().merge(books.router()).merge(loans.router());
            service
                .serve_api(&["/users", "/books", "/loans"], router)
                .await
        }
        Command::Samples => {
            let service = Service::open(&args, "samples")?;
            // The store may still be starting.
            let adding_samples = retry("add samples", || add_samples(&service.store));
            service.stop.run_until_cancelled(adding_samples).await;
            Ok(())
        }
        Command::Users => {
            let service = Service::open(&args, "users")?;
            let router = Users::new(&service.store).router();
            service.serve_api(&["/users"], router).await
        }
        Command::Books => {
            let service = Service::open(&args, "books")?;
            let router = Books::new(&service.store).router();
            service.serve_api(&["/books"], router).await
        }
        Command::Loans { days, balancer } => {
            let service = Service::open(&args, "loans")?;
            let dependencies = Dependencies::remote(&balancer, &service.store);
            let router = Loans::start(&service.store, dependencies, days).router();
            service.serve_api(&["/loans"], router).await
        }
    }
}

async fn add_samples(store: &Client) -> anyhow::Result<()> {
    Users::new(store).add_samples().await?;
    Books::new(store).add_samples().await
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use quorate_surface::{CommandLine, Kind, check_against_listings};

    /// Compares the flags with the lists recorded for each release, see tests/surface/README.md.
    #[test]
    fn released_command_line_is_still_accepted() {
        let line = CommandLine::new("library", super::Cli::command());
        check_against_listings(Kind::Library, &line.entries()).unwrap();
    }
}
