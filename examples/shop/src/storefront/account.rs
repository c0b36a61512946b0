//! The pages on which customers register, log in, and keep their address.

use askama::Template;
use axum::extract::{Form, Query};
use axum::response::{IntoResponse, Redirect, Response};
use example_service::Problem;
use http::StatusCode;
use serde::Deserialize;

use super::PageContext;
use crate::accounts::{Login, Profile};
use crate::rules::address::Address;
use crate::web::{
    PageFrame, anonymous_call, describe_problem, render, render_with_problem, with_cookies,
};

/// What a visitor has typed to register or to log in.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AccountForm {
    username: String,
    password: String,
    email: String,
    /// The page to go to afterwards: `cart` for the cart, and anything else for the home page.
    next: String,
}

#[derive(Template)]
#[template(path = "account.html")]
struct AccountPage {
    frame: PageFrame,
    problem: Option<String>,
    /// Shown again, except for the password.
    form: AccountForm,
}

pub(super) async fn show_account(
    context: PageContext,
    Query(form): Query<AccountForm>,
) -> Response {
    let problem = None;
    context.account_page(form, problem)
}

pub(super) async fn register(context: PageContext, Form(form): Form<AccountForm>) -> Response {
    let account = serde_json::json!({
        "username": form.username, "password": form.password, "email": form.email,
    });
    let registered = context
        .web
        .backend
        .post("/register", &account, anonymous_call("Registering"));
    let registered: Result<serde_json::Value, Problem> = registered.await;
    if let Err(problem) = registered {
        // After a double click, the first request has taken the name, with the same password.
        if problem.status == StatusCode::CONFLICT
            && let Ok(logged_in) = context.log_in(&form).await
        {
            return logged_in;
        }
        return context.account_page(form, Some(&problem));
    }

    context.log_in(&form).await.unwrap_or_else(|problem| {
        let message =
            "your account has been created, but we could not log you in: log in again in a moment";
        context.account_page(form, Some(&Problem::new(problem.status, message)))
    })
}

pub(super) async fn log_in(context: PageContext, Form(form): Form<AccountForm>) -> Response {
    let logged_in = context.log_in(&form).await;
    logged_in.unwrap_or_else(|problem| context.account_page(form, Some(&problem)))
}

pub(super) async fn log_out(context: PageContext) -> Response {
    with_cookies(
        Redirect::to("/"),
        context.web.log_out(&context.visitor).await,
    )
}

#[derive(Debug, Deserialize)]
pub(super) struct ProfileQuery {
    /// Whether the address has just been saved.
    #[serde(default)]
    saved: bool,
}

#[derive(Template)]
#[template(path = "profile.html")]
struct ProfilePage {
    frame: PageFrame,
    problem: Option<String>,
    is_saved: bool,
    /// `None` after a problem, so that the page does not depend on another call.
    email: Option<String>,
    address: Address,
}

pub(super) async fn show_profile(
    context: PageContext,
    Query(query): Query<ProfileQuery>,
) -> Result<Response, Problem> {
    if context.visitor.user.is_none() {
        return Ok(Redirect::to("/account").into_response());
    }

    let call = context.visitor.call("Your profile");
    let profile: Profile = context.web.backend.get("/profile", call).await?;
    Ok(render(&ProfilePage {
        frame: context.frame(),
        problem: None,
        is_saved: query.saved,
        email: Some(profile.email),
        address: profile.address.unwrap_or_default(),
    }))
}

pub(super) async fn save_address(context: PageContext, Form(address): Form<Address>) -> Response {
    let saved: Result<(), Problem> = if context.visitor.user.is_some() {
        let call = context.visitor.call("Saving your address");
        context
            .web
            .backend
            .post("/profile/address", &address, call)
            .await
    } else {
        let message = "nothing was saved: log in again first";
        Err(Problem::new(StatusCode::UNAUTHORIZED, message))
    };
    let Err(problem) = saved else {
        return Redirect::to("/account/profile?saved=true").into_response();
    };

    let page = ProfilePage {
        frame: context.frame(),
        problem: Some(describe_problem(&problem)),
        is_saved: false,
        email: None,
        address,
    };
    render_with_problem(Some(&problem), &page)
}

impl PageContext {
    async fn log_in(&self, form: &AccountForm) -> Result<Response, Problem> {
        let login = Login {
            username: form.username.clone(),
            password: form.password.clone(),
        };
        let next = if form.next == "cart" { "/cart" } else { "/" };
        Ok(with_cookies(
            Redirect::to(next),
            self.web.log_in(&login).await?,
        ))
    }

    fn account_page(&self, form: AccountForm, problem: Option<&Problem>) -> Response {
        let account = AccountPage {
            frame: self.frame(),
            problem: problem.map(describe_problem),
            form,
        };
        render_with_problem(problem, &account)
    }
}
