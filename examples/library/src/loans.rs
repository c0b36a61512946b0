//! Who has borrowed what, and until when.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /loans` `{"user_id", "book_id"}` | 201 `{"loan_id", "user_id", "book_id", "due_at", "stage", "renewed", "overdue"}` |
//! | `GET /loans/{user}` | the user's loans |
//! | `PUT /loans/{user}/{book}/renewal` | the loan, which is extended the first time |
//! | `DELETE /loans/{user}/{book}` | returns the book |
//! | `GET /loans/overdue` | loans of all users that should have been returned |
//!
//! All loans of a user are one document (a JSON value in the store), so the limit of five books
//! holds even if requests arrive at the same time. The copies of the books belong to another
//! service, and no transaction covers both. So a loan records its [`Stage`], and a background task
//! finishes any loan that an interrupted request has left between two steps.
//!
//! The ID of a loan is made of the user, the book, and the revision of the user's document, and the
//! loan is stored only while the document has that revision. So a double click, or a repetition of
//! an interrupted request, shares the reservation of the first request instead of competing with
//! it, and no ID is stored twice.

use axum::extract::{Path, State};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use chrono::{TimeDelta, Utc};
use example_service::{Input, Problem, retry};
use http::StatusCode;
use kv_client::proto::etcdserverpb::Compare;
use kv_client::proto::etcdserverpb::compare::CompareResult;
use kv_client::{Client, Document, DocumentError, Documents, Error};
use serde::{Deserialize, Serialize};

use crate::dependencies::Dependencies;
use crate::prefixes::{LOANS, USERS};
use crate::rules::{Loan, Stage, add_loan, confirm_or_remove, mark_returned, renew};

/// The most users whose loans a list contains.
const LIST_MAX: u32 = 10_000;
/// The longest ID of a user or book that a request may contain.
const ID_BYTES_MAX: usize = 64;

/// The body of a request to borrow a book. Serde quotes the name of this type in error responses,
/// so it keeps that name, and the code uses the alias `BorrowRequest`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wish {
    user_id: String,
    book_id: String,
}

type BorrowRequest = Wish;

/// A loan as clients see it.
#[derive(Serialize)]
struct LoanView {
    #[serde(flatten)]
    loan: Loan,
    /// By the clock of the service, so that all clients agree.
    overdue: bool,
}

impl From<Loan> for LoanView {
    fn from(loan: Loan) -> LoanView {
        let overdue = loan.due_at <= Utc::now();
        LoanView { loan, overdue }
    }
}

/// The service for loans.
#[derive(Clone, Debug)]
pub(crate) struct Loans {
    store: Client,
    /// The loans of each user, stored under the ID of the user.
    loans: Documents<Vec<Loan>>,
    /// The services for users and books.
    dependencies: Dependencies,
    loan_period: TimeDelta,
}

impl Loans {
    /// Creates the service, and starts the task that finishes interrupted loans.
    pub(crate) fn start(store: &Client, dependencies: Dependencies, loan_days: u32) -> Loans {
        let loans = Loans {
            store: store.clone(),
            loans: Documents::new(store, LOANS),
            dependencies,
            loan_period: TimeDelta::days(loan_days.into()),
        };
        tokio::spawn(loans.clone().finish_pending_loans());
        loans
    }

    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/loans", post(borrow_book))
            .route("/loans/overdue", get(list_overdue))
            .route("/loans/{user}", get(list_loans))
            .route("/loans/{user}/{book}", delete(return_book))
            .route("/loans/{user}/{book}/renewal", put(renew_loan))
            .with_state(self)
    }

    /// Reads the loans of a user, applies `change` to them, and writes them back. Starts over if
    /// another request has changed them in the meantime.
    async fn update_loans<T>(
        &self,
        user: &str,
        change: impl Fn(&mut Vec<Loan>) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        while let Some(mut loans) = self.loans.get(user).await? {
            let before = loans.value.clone();
            let outcome = change(&mut loans.value)?;
            if loans.value == before {
                return Ok(outcome);
            }
            match self.loans.update(loans).await {
                Err(DocumentError::Changed(_)) => {}
                saved => return Ok(saved.map(|_| outcome)?),
            }
        }
        change(&mut Vec::new())
    }

    /// Reserves a copy and stores the loan. If the user already has this book, returns that loan
    /// instead.
    async fn begin_loan(&self, request: &BorrowRequest) -> Result<Loan, Problem> {
        loop {
            self.dependencies.check_user(&request.user_id).await?;
            let stored = self.loans.get(&request.user_id).await?;
            let new_loan = self.new_loan(request, stored.as_ref());
            let unchanged = self.loans.as_read(&request.user_id, stored.as_ref());

            // The rules come first, so that no copy is reserved needlessly.
            let mut loans = stored.map(|stored| stored.value).unwrap_or_default();
            let loan = add_loan(&mut loans, &new_loan)?;
            if loan != new_loan {
                return Ok(loan);
            }
            self.dependencies
                .set_copy_stage(&loan, Stage::Reserved)
                .await?;

            let transaction = self.store.transaction().when(unchanged);
            let transaction = transaction.when(self.user_exists(&loan.user_id));
            let put = self.loans.put(&loan.user_id, &loans)?;
            match transaction.change(put).commit().await {
                Ok(_) => return Ok(loan),
                Err(Error::ConditionFailed { .. }) => self.release_unless_stored(&loan).await?,
                // The loan may have been stored, and then needs its reservation.
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn new_loan(&self, request: &BorrowRequest, stored: Option<&Document<Vec<Loan>>>) -> Loan {
        let BorrowRequest { user_id, book_id } = request;
        let revision = stored.map_or(0, |stored| stored.revision);
        Loan {
            loan_id: format!("{user_id}-{book_id}-{revision}"),
            user_id: user_id.clone(),
            book_id: book_id.clone(),
            due_at: Utc::now() + self.loan_period,
            stage: Stage::Reserved,
            renewed: false,
        }
    }

    /// The condition that keeps a loan from being stored for a user who was just removed.
    fn user_exists(&self, user: &str) -> Compare {
        Compare {
            result: CompareResult::NotEqual.into(),
            ..Documents::<()>::new(&self.store, USERS).absent(user)
        }
    }

    /// Frees the copy of a loan that can no longer be stored, unless another request stored it.
    async fn release_unless_stored(&self, loan: &Loan) -> Result<(), Problem> {
        let stored = self.loans.get(&loan.user_id).await?;
        let loans = stored.map(|stored| stored.value).unwrap_or_default();
        let is_open =
            |other: &Loan| other.loan_id == loan.loan_id && other.stage != Stage::Returned;
        if !loans.iter().any(is_open) {
            // If this fails, the reservation ends with its lease.
            let _ = self
                .dependencies
                .set_copy_stage(loan, Stage::Returned)
                .await;
        }
        Ok(())
    }

    /// Lends the copy of a reserved loan, or frees that of a returned one, and stores the result.
    /// Returns whether the user has the copy. It is safe to repeat.
    async fn finish_loan(&self, loan: &Loan) -> Result<bool, Problem> {
        let has_copy = match loan.stage {
            Stage::Reserved => match self.dependencies.set_copy_stage(loan, Stage::Lent).await {
                // The reservation has ended, and somebody else may have the copy by now.
                Err(problem) if problem.status == StatusCode::NOT_FOUND => false,
                lent => lent.map(|()| true)?,
            },
            Stage::Lent => return Ok(true),
            Stage::Returned => {
                self.dependencies
                    .set_copy_stage(loan, Stage::Returned)
                    .await?;
                false
            }
        };

        self.update_loans(&loan.user_id, |loans| {
            confirm_or_remove(loans, loan, has_copy);
            Ok(has_copy)
        })
        .await
    }

    /// Runs forever, and finishes the loans that interrupted requests have left reserved or
    /// returned.
    async fn finish_pending_loans(self) {
        // A copy of all loans in memory, which a watch keeps up to date. It logs its own problems.
        let mut copy = self.loans.live_copy_in_background();
        loop {
            let Ok(all_loans) = copy.changed().await else {
                continue;
            };
            for user_loans in all_loans.values() {
                for loan in &user_loans.value {
                    retry("finish a loan", || self.finish_loan(loan)).await;
                }
            }
        }
    }
}

async fn borrow_book(
    State(service): State<Loans>,
    Input(request): Input<BorrowRequest>,
) -> Result<(StatusCode, Json<LoanView>), Problem> {
    for (field, id) in [("user_id", &request.user_id), ("book_id", &request.book_id)] {
        if !(1..=ID_BYTES_MAX).contains(&id.len()) {
            return Err(Problem::invalid(field, "expected an ID"));
        }
    }
    let mut loan = service.begin_loan(&request).await?;

    // The loan is stored by now, so an error does not mean that it has failed.
    let has_copy = service.finish_loan(&loan).await.map_err(|_| {
        let message = "the loan has begun, and may be finished later: check your loans in a moment";
        Problem::new(StatusCode::GATEWAY_TIMEOUT, message)
    });
    if !has_copy? {
        let message = "the reservation has ended: try again";
        return Err(Problem::new(StatusCode::CONFLICT, message));
    }

    loan.stage = Stage::Lent;
    Ok((StatusCode::CREATED, Json(loan.into())))
}

async fn list_loans(
    State(service): State<Loans>,
    Path(user): Path<String>,
) -> Result<Json<Vec<LoanView>>, Problem> {
    Ok(Json(
        active_loans(service.loans.get(&user).await?).collect(),
    ))
}

async fn list_overdue(State(service): State<Loans>) -> Result<Json<Vec<LoanView>>, Problem> {
    let start_after = None;
    let all_loans = active_loans(service.loans.list(start_after, LIST_MAX).await?);
    Ok(Json(all_loans.filter(|loan| loan.overdue).collect()))
}

async fn renew_loan(
    State(service): State<Loans>,
    Path((user, book)): Path<(String, String)>,
) -> Result<Json<LoanView>, Problem> {
    let loan = service
        .update_loans(&user, |loans| renew(loans, &book, service.loan_period))
        .await?;
    Ok(Json(loan.into()))
}

async fn return_book(
    State(service): State<Loans>,
    Path((user, book)): Path<(String, String)>,
) -> Result<StatusCode, Problem> {
    let loan = service
        .update_loans(&user, |loans| mark_returned(loans, &book))
        .await?;
    // The book counts as returned. If this fails, the copy becomes available later.
    let _ = service.finish_loan(&loan).await;
    Ok(StatusCode::NO_CONTENT)
}

/// The loans whose copy is currently lent. Clients see no others.
fn active_loans(
    documents: impl IntoIterator<Item = Document<Vec<Loan>>>,
) -> impl Iterator<Item = LoanView> {
    let all_loans = documents
        .into_iter()
        .flat_map(|user_loans| user_loans.value);
    all_loans
        .filter(|loan| loan.stage == Stage::Lent)
        .map(LoanView::from)
}
