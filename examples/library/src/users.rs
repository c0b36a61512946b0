//! The users of the library.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /users` `{"name"}` | 201 `{"user_id", "name"}` |
//! | `GET /users` | all users |
//! | `GET /users/{id}` | one user |
//!
//! `Documents` stores JSON values under a key prefix. A document's `name` is the rest of its key.

use axum::extract::{Path, State};
use axum::{Json, Router, routing::get};
use example_service::{Input, Problem, new_id};
use http::StatusCode;
use kv_client::{Client, Document, Documents};
use serde::{Deserialize, Serialize};

/// The most users that a list contains.
const LIST_MAX: u32 = 1000;
/// For `Documents::list`: start with the first document.
const FROM_START: Option<&str> = None;

/// A user, stored under the ID.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct User {
    pub(crate) name: String,
}

/// The service for users.
#[derive(Clone, Debug)]
pub(crate) struct Users(Documents<User>);

#[derive(Serialize)]
struct UserView {
    user_id: String,
    #[serde(flatten)]
    user: User,
}

impl Users {
    pub(crate) fn new(store: &Client) -> Users {
        Users(Documents::new(store, "library/users/"))
    }

    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/users", get(list_users).post(add_user))
            .route("/users/{id}", get(get_user))
            .with_state(self)
    }

    /// Adds some users, if there are none.
    pub(crate) async fn add_samples(&self) -> anyhow::Result<()> {
        let limit = 1;
        if self.0.list(FROM_START, limit).await?.is_empty() {
            for name in ["Ada", "Grace"] {
                let name = name.to_owned();
                self.0.create(&new_id(), User { name }).await?;
            }
        }
        Ok(())
    }

    /// The user with this ID. Fails with 404 if there is none.
    pub(crate) async fn get(&self, id: &str) -> Result<Document<User>, Problem> {
        self.0
            .get(id)
            .await?
            .ok_or_else(|| Problem::not_found("such user"))
    }
}

async fn add_user(
    State(Users(users)): State<Users>,
    Input(user): Input<User>,
) -> Result<(StatusCode, Json<UserView>), Problem> {
    if user.name.trim().is_empty() || user.name.chars().count() > 200 {
        return Err(Problem::invalid(
            "name",
            "expected a name of up to 200 characters",
        ));
    }

    let added = users.create(&new_id(), user).await?;
    Ok((StatusCode::CREATED, Json(added.into())))
}

async fn list_users(State(Users(users)): State<Users>) -> Result<Json<Vec<UserView>>, Problem> {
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
