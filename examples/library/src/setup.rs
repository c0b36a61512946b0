//! Gives each service a user of its own in the store.

use example_service::{Args, Rights, Setup};

use crate::access::service_password;
use crate::prefixes::{BOOKS, COPIES, LOANS, LOGIN, SECRETS, USERS};

const SERVICES: &[Rights] = &[
    Rights {
        service: "users",
        reads: &[LOGIN, LOANS],
        writes: &[USERS],
        paths: &["/users", "/login"],
    },
    Rights {
        service: "books",
        reads: &[LOGIN, SECRETS],
        writes: &[BOOKS, COPIES],
        paths: &["/books"],
    },
    Rights {
        service: "loans",
        reads: &[LOGIN, SECRETS, USERS],
        writes: &[LOANS],
        paths: &["/loans"],
    },
];

pub(crate) async fn run(args: &Args) -> anyhow::Result<()> {
    let setup = Setup::begin(args, SERVICES).await?;
    // The services may only read this password, so it must exist before they start.
    service_password(&setup.store).await?;
    setup.finish().await
}
