//! The calls that the loan service makes to the services for users and books. This is the only file
//! that knows whether they run in the same program.

use std::time::Duration;

use example_service::{Http, Problem};
use http::{Method, StatusCode, header::AUTHORIZATION};
use kv_client::Client;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::access::service_password;
use crate::books::Books;
use crate::rules::{Loan, Stage};
use crate::users::Users;

/// Shorter than the balancer's timeout for the loan service, so that the client learns which
/// service hangs.
const TIMEOUT: Duration = Duration::from_secs(4);

/// The services for users and books.
#[derive(Clone, Debug)]
pub(crate) enum Dependencies {
    /// In this program.
    Local { users: Users, books: Books },
    /// In other programs, behind a balancer.
    Remote { http: Http, store: Client },
}

impl Dependencies {
    /// The services behind a balancer.
    pub(crate) fn remote(balancer: &str, store: &Client) -> Dependencies {
        let http = Http::new(balancer, TIMEOUT);
        let store = store.clone();
        Dependencies::Remote { http, store }
    }

    /// Fails if there is no such user.
    pub(crate) async fn check_user(&self, user: &str) -> Result<(), Problem> {
        match self {
            Self::Local { users, .. } => users.get(user).await.map(drop),
            Self::Remote { http, .. } => {
                let password = None;
                send(http, Method::GET, &["users", user], password).await
            }
        }
    }

    /// Reserves, lends or takes back the copy of the book that a loan is for.
    pub(crate) async fn set_copy_stage(&self, loan: &Loan, stage: Stage) -> Result<(), Problem> {
        match self {
            Self::Local { books, .. } => {
                books
                    .set_copy_stage(&loan.book_id, &loan.loan_id, stage)
                    .await
            }
            Self::Remote { http, store } => {
                let stage = format!("{stage:?}").to_lowercase();
                let path = ["books", &loan.book_id, "loans", &loan.loan_id, &stage];
                let password = service_password(store).await?;
                send(http, Method::PUT, &path, Some(password)).await
            }
        }
    }
}

/// Sends a request without a body. The first part of the path names the service. `password` is for
/// paths that only other services may call.
async fn send(
    http: &Http,
    method: Method,
    path: &[&str],
    password: Option<String>,
) -> Result<(), Problem> {
    let segments = path
        .iter()
        .map(|part| format!("/{}", utf8_percent_encode(part, NON_ALPHANUMERIC)));
    let mut request = http.request(method, &segments.collect::<String>());
    if let Some(password) = password {
        request = request.header(AUTHORIZATION, format!("Bearer {password}"));
    }

    let unavailable = |reason: String| {
        let message = format!("the service for {} {reason}", path[0]);
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let response = http.send(request, Vec::new()).await.map_err(|error| {
        unavailable(format!(
            "does not respond through --balancer {error}; try again"
        ))
    })?;
    if response.status().is_success() {
        return Ok(());
    }

    // Pass on the service's own error. Any other, such as one from the balancer, means that the
    // service is unreachable.
    let service_error = Problem::reported(&response);
    Err(service_error
        .unwrap_or_else(|| unavailable("is not available: try again in a moment".to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unreachable_balancer_error_names_the_flag() {
        // Nothing listens on this port.
        let store = Client::new(kv_client::Config::new(["127.0.0.1:1"])).unwrap();
        let dependencies = Dependencies::remote("http://127.0.0.1:1", &store);

        let problem = dependencies.check_user("ada").await.unwrap_err();
        let expected =
            "the service for users does not respond through --balancer http://127.0.0.1:1: ";
        assert!(problem.message.starts_with(expected), "{problem}");
    }
}
