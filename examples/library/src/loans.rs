//! Who has borrowed what, and until when.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /loans` `{"user_id", "book_id"}` | 201 `{"loan_id", "user_id", "book_id", "due_at", "stage", "overdue"}` |
//! | `GET /loans/{user}` | the user's loans |
//! | `DELETE /loans/{user}/{book}` | returns the book |
//! | `GET /loans/overdue` | loans of all users that should have been returned |
//!
//! All loans of a user are one document, so five is the limit even if requests arrive at the same
//! time. The copies belong to another service, and no transaction covers both. So a loan records
//! its [`Stage`], and what a request leaves unfinished is finished later.

use axum::extract::{Path, State};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use chrono::{TimeDelta, Utc};
use example_service::{Input, Problem, new_id, retry};
use http::StatusCode;
use kv_client::{Client, Document, Documents};
use serde::{Deserialize, Serialize};

use crate::neighbours::Neighbours;
use crate::rules::{Loan, Stage, admit, conclude, hand_in};

/// The most users whose loans a list contains.
const LIST_MAX: u32 = 10_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wish {
    user_id: String,
    book_id: String,
}

/// A loan as clients see it.
#[derive(Serialize)]
struct View {
    #[serde(flatten)]
    loan: Loan,
    /// By the clock of the service, so that all clients agree.
    overdue: bool,
}

impl From<Loan> for View {
    fn from(loan: Loan) -> View {
        let overdue = loan.due_at <= Utc::now();
        View { loan, overdue }
    }
}

/// The loans.
#[derive(Clone, Debug)]
pub(crate) struct Loans {
    store: Client,
    /// By ID of the user.
    loans: Documents<Vec<Loan>>,
    neighbours: Neighbours,
    days: u32,
}

impl Loans {
    /// Also starts to finish what requests have left unfinished.
    pub(crate) fn start(store: &Client, neighbours: Neighbours, days: u32) -> Loans {
        let loans = Loans {
            store: store.clone(),
            loans: Documents::new(store, "library/loans/"),
            neighbours,
            days,
        };
        tokio::spawn(loans.clone().finish_all());
        loans
    }

    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/loans", post(borrow))
            .route("/loans/overdue", get(overdue))
            .route("/loans/{user}", get(list))
            .route("/loans/{user}/{book}", delete(give_back))
            .with_state(self)
    }

    /// Applies a rule to the loans of a user. It starts over if somebody else changes them at the
    /// same time.
    async fn change<T>(
        &self,
        user: &str,
        rule: impl Fn(&mut Vec<Loan>) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        loop {
            let read = self.loans.get(user).await?;
            let conditions = vec![self.loans.as_read(user, read.as_ref())];
            let mut loans = read.map(|read| read.value).unwrap_or_default();
            let outcome = rule(&mut loans)?;
            let changes = vec![self.loans.put(user, &loans)?];
            if self.store.change_if(conditions, changes).await?.is_some() {
                return Ok(outcome);
            }
        }
    }

    /// Reserves a copy and stores the loan, unless the user already has this book.
    async fn begin(&self, new: Loan) -> Result<Loan, Problem> {
        // A trial run, so that no copy is reserved needlessly.
        let read = self.loans.get(&new.user_id).await?;
        let loan = admit(&mut read.map(|read| read.value).unwrap_or_default(), &new)?;
        if loan != new {
            return Ok(loan);
        }
        self.neighbours.move_copy(&new, Stage::Reserved).await?;
        let admitted = self.change(&new.user_id, |loans| admit(loans, &new)).await;
        // After an error of the store, the loan may exist, and needs its reservation.
        let is_refusal = |problem: &Problem| problem.status == StatusCode::CONFLICT;
        if admitted
            .as_ref()
            .map_or_else(is_refusal, |loan| *loan != new)
        {
            // Another request of the user was faster. If this fails, the reservation ends with its
            // lease.
            let _ = self.neighbours.move_copy(&new, Stage::Returned).await;
        }
        admitted
    }

    /// Does what the stage of a loan calls for, and tells whether the user has the copy. It is safe
    /// to repeat.
    async fn finish(&self, loan: &Loan) -> Result<bool, Problem> {
        let has_copy = match loan.stage {
            Stage::Reserved => match self.neighbours.move_copy(loan, Stage::Lent).await {
                // The reservation has ended, and somebody else may have the copy by now.
                Err(problem) if problem.status == StatusCode::NOT_FOUND => false,
                lent => lent.map(|()| true)?,
            },
            Stage::Lent => return Ok(true),
            Stage::Returned => {
                self.neighbours.move_copy(loan, Stage::Returned).await?;
                false
            }
        };
        self.change(&loan.user_id, |loans| {
            conclude(loans, loan, has_copy);
            Ok(has_copy)
        })
        .await
    }

    async fn finish_all(self) {
        let mut mirror = self.loans.mirror();
        loop {
            let all = mirror.changed().await;
            for own in all.values() {
                for loan in &own.value {
                    retry("finish a loan", || self.finish(loan)).await;
                }
            }
        }
    }
}

async fn borrow(
    State(service): State<Loans>,
    Input(Wish { user_id, book_id }): Input<Wish>,
) -> Result<(StatusCode, Json<View>), Problem> {
    for (field, id) in [("user_id", &user_id), ("book_id", &book_id)] {
        if !(1..=64).contains(&id.len()) {
            return Err(Problem::invalid(field, "expected an ID"));
        }
    }
    service.neighbours.check_user(&user_id).await?;
    let new = Loan {
        loan_id: new_id(),
        user_id,
        book_id,
        due_at: Utc::now() + TimeDelta::days(service.days.into()),
        stage: Stage::Reserved,
    };
    let mut loan = service.begin(new).await?;
    // The loan is stored by now, so an error does not mean that it has failed.
    let has_copy = service.finish(&loan).await.map_err(|_| {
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

async fn list(
    State(service): State<Loans>,
    Path(user): Path<String>,
) -> Result<Json<Vec<View>>, Problem> {
    Ok(Json(lent(service.loans.get(&user).await?).collect()))
}

async fn overdue(State(service): State<Loans>) -> Result<Json<Vec<View>>, Problem> {
    let all = lent(service.loans.list(None, LIST_MAX).await?);
    Ok(Json(all.filter(|loan| loan.overdue).collect()))
}

async fn give_back(
    State(service): State<Loans>,
    Path((user, book)): Path<(String, String)>,
) -> Result<StatusCode, Problem> {
    let loan = service.change(&user, |loans| hand_in(loans, &book)).await?;
    // The book counts as returned. If this fails, the copy becomes available later.
    let _ = service.finish(&loan).await;
    Ok(StatusCode::NO_CONTENT)
}

/// Clients only see loans that have a copy.
fn lent(users: impl IntoIterator<Item = Document<Vec<Loan>>>) -> impl Iterator<Item = View> {
    let all = users.into_iter().flat_map(|own| own.value);
    all.filter(|loan| loan.stage == Stage::Lent).map(View::from)
}
