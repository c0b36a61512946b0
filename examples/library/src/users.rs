//! The users of the library.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /users` `{"name"}` | 201 `{"user_id", "name"}` |
//! | `GET /users` | all users |
//! | `GET /users/{id}` | one user |
//! | `PATCH /users/{id}` `{"name"}` | the corrected user |
//! | `DELETE /users/{id}` | 204, or 409 while the user has a book |
//!
//! `Documents` stores JSON values under a key prefix. A document's `name` is the rest of its key.

use axum::extract::{Path, State};
use axum::{Json, Router, routing::get};
use example_service::{Input, Problem, new_id};
use http::{HeaderMap, StatusCode};
use kv_client::{Client, Document, Documents, Error};
use serde::{Deserialize, Serialize};

use crate::forms::{add_once, check_text};
use crate::prefixes::{LOANS, USERS};
use crate::rules::{Loan, Stage};

/// The most users that a list contains.
const LIST_MAX: u32 = 1000;
/// For `Documents::list`: start with the first document.
const FROM_START: Option<&str> = None;

/// A user, stored under the ID.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct User {
    pub(crate) name: String,
}

/// The service for users.
#[derive(Clone, Debug)]
pub(crate) struct Users {
    store: Client,
    users: Documents<User>,
    /// Only read, before a user is removed.
    loans: Documents<Vec<Loan>>,
}

#[derive(Serialize)]
struct UserView {
    user_id: String,
    #[serde(flatten)]
    user: User,
}

impl Users {
    pub(crate) fn new(store: &Client) -> Users {
        Users {
            store: store.clone(),
            users: Documents::new(store, USERS),
            loans: Documents::new(store, LOANS),
        }
    }

    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/users", get(list_users).post(add_user))
            .route(
                "/users/{id}",
                get(get_user).patch(correct_user).delete(remove_user),
            )
            .with_state(self)
    }

    /// Adds some users, if there are none.
    pub(crate) async fn add_samples(&self) -> anyhow::Result<()> {
        let limit = 1;
        if self.users.list(FROM_START, limit).await?.is_empty() {
            for name in ["Ada", "Grace"] {
                let name = name.to_owned();
                self.users.create(&new_id(), User { name }).await?;
            }
        }
        Ok(())
    }

    /// The user with this ID. Fails with 404 if there is none.
    pub(crate) async fn get(&self, id: &str) -> Result<Document<User>, Problem> {
        self.users
            .get(id)
            .await?
            .ok_or_else(|| Problem::not_found("such user"))
    }

    /// Removes a user who has no book. It is safe to repeat.
    ///
    /// This transaction needs the user's loans to be unchanged, and the one that stores a loan
    /// needs its user to exist. So if both are sent at the same time, only one succeeds.
    async fn remove(&self, id: &str) -> Result<(), Problem> {
        loop {
            let stored = self.loans.get(id).await?;
            let mut loans = stored.iter().flat_map(|stored| &stored.value);
            if loans.any(|loan| loan.stage != Stage::Returned) {
                let message = "this user still has books: return them first";
                return Err(Problem::new(StatusCode::CONFLICT, message));
            }

            let no_new_loan = self.loans.as_read(id, stored.as_ref());
            let transaction = self.store.transaction().when(no_new_loan);
            match transaction.change(self.users.remove(id)).commit().await {
                Err(Error::ConditionFailed { .. }) => {}
                removed => return Ok(removed.map(drop)?),
            }
        }
    }
}

async fn add_user(
    State(Users { users, .. }): State<Users>,
    headers: HeaderMap,
    Input(user): Input<User>,
) -> Result<(StatusCode, Json<UserView>), Problem> {
    check_text("name", &user.name)?;
    let added = add_once(&users, &headers, user).await?;
    Ok((StatusCode::CREATED, Json(added.into())))
}

async fn correct_user(
    State(Users { users, .. }): State<Users>,
    Path(id): Path<String>,
    Input(User { name }): Input<User>,
) -> Result<Json<UserView>, Problem> {
    check_text("name", &name)?;
    let corrected = users
        .modify(&id, |user| user.name.clone_from(&name))
        .await?;
    let corrected = corrected.ok_or_else(|| Problem::not_found("such user"))?;
    Ok(Json(corrected.into()))
}

async fn remove_user(
    State(users): State<Users>,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    users.remove(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn list_users(
    State(Users { users, .. }): State<Users>,
) -> Result<Json<Vec<UserView>>, Problem> {
    let all = users.list(FROM_START, LIST_MAX).await?;
    Ok(Json(all.into_iter().map(UserView::from).collect()))
}

async fn get_user(
    State(users): State<Users>,
    Path(id): Path<String>,
) -> Result<Json<UserView>, Problem> {
    Ok(Json(users.get(&id).await?.into()))
}

impl From<Document<User>> for UserView {
    fn from(user: Document<User>) -> UserView {
        UserView {
            user_id: user.name,
            user: user.value,
        }
    }
}
