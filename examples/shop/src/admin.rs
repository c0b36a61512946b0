//! The service `admin`: the page on which staff add and update products. The service `catalogue-admin` stores them.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /admin` | the products and a form, or the login |
//! | `POST /admin/login`, `POST /admin` | logs in, or saves a product; then leads to the page again |

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Extension, Router, middleware};
use example_service::{Problem, Service};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::accounts::Login;
use crate::backend::{self, Call};
use crate::cache::{Goods, Version};
use crate::catalogue_admin::Saved;
use crate::rules::goods::{Item, categories};
use crate::web::{Frame, Visitor, Web, call, explained, page_with, visit, with_cookies};

const PICTURES: [&str; 8] = [
    "/pictures/shirt.svg",
    "/pictures/trousers.svg",
    "/pictures/dress.svg",
    "/pictures/jacket.svg",
    "/pictures/hat.svg",
    "/pictures/scarf.svg",
    "/pictures/socks.svg",
    "/pictures/shoes.svg",
];

#[derive(Clone)]
struct Admin {
    web: Web,
    goods: Goods,
}

/// What staff have typed, as text: if something is wrong with it, it is shown again.
#[derive(Debug, Default, Deserialize)]
struct Typed {
    name: String,
    category: String,
    price: String,
    picture: String,
    quantity: String,
    #[serde(default)]
    expected_quantity: String,
    #[serde(default)]
    expected_price: String,
}

#[derive(Template)]
#[template(path = "admin.html")]
struct AdminPage {
    frame: Frame,
    is_staff: bool,
    problem: Option<String>,
    typed: Typed,
    pictures: &'static [&'static str],
    categories: BTreeSet<String>,
    items: Vec<Item>,
}

/// Runs the service.
pub(crate) async fn run(mut service: Service, args: backend::Args) -> anyhow::Result<()> {
    service.response_timeout = backend::PAGE_TIMEOUT;
    let web = Web::open(&service, &args);
    let admin = Admin {
        web: web.clone(),
        goods: Goods::follow(&service),
    };
    let router = Router::new()
        .route("/admin", get(show).post(save))
        .route("/admin/login", get(show).post(log_in))
        .fallback(async || Problem::not_found("such page"))
        .layer(middleware::from_fn_with_state(web, visit))
        .with_state(admin);
    service.serve(&["/admin"], router).await
}

async fn show(
    State(mut admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Query(version): Query<Version>,
) -> Result<Response, Problem> {
    if visitor.is_staff() {
        admin.goods.reach(version).await;
    }
    admin.page(&visitor, Typed::default(), None)
}

async fn log_in(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(login): Form<Login>,
) -> Result<Response, Problem> {
    match admin.web.log_in(&login).await {
        Ok(cookies) => Ok(with_cookies(Redirect::to("/admin"), cookies)),
        Err(problem) => admin.page(&visitor, Typed::default(), Some(problem)),
    }
}

async fn save(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(typed): Form<Typed>,
) -> Result<Response, Problem> {
    if visitor.user.is_none() {
        let problem = Problem::new(StatusCode::UNAUTHORIZED, "nothing was saved: log in again first");
        return admin.page(&visitor, typed, Some(problem));
    }
    let call = Call {
        token: visitor.token.as_deref(),
        ..call("Changing products")
    };
    let delivery = typed.delivery();
    let saved = admin.web.backend.post("/admin/products", &delivery, call);
    match saved.await {
        Ok(Saved { revision, .. }) => {
            let version = Version {
                products: revision,
                stock: revision,
            };
            Ok(Redirect::to(&format!("/admin?{}", version.query())).into_response())
        }
        Err(problem) => {
            // The form for new products sets the stock whatever was sold in the meantime. So a change to the list is not copied there.
            let typed = if typed.expected_quantity.is_empty() {
                typed
            } else {
                Typed::default()
            };
            admin.page(&visitor, typed, Some(problem))
        }
    }
}

impl Typed {
    fn delivery(&self) -> Value {
        // What is not a number stays text, so that the service rejects it and says what it expects.
        let number = |text: &str| text.trim().parse().map_or_else(|_| text.into(), Value::Number);
        let optional = |text: &str| (!text.is_empty()).then(|| number(text));
        json!({
            "name": self.name.trim(),
            "category": self.category.trim(),
            "price": number(&self.price),
            "picture": self.picture,
            "quantity": number(&self.quantity),
            "expected_quantity": optional(&self.expected_quantity),
            "expected_price": optional(&self.expected_price),
        })
    }
}

impl Admin {
    fn page(&self, visitor: &Visitor, typed: Typed, problem: Option<Problem>) -> Result<Response, Problem> {
        let is_staff = visitor.is_staff();
        let items = if is_staff { self.goods.items()? } else { Vec::new() };
        let admin = AdminPage {
            frame: self.web.frame(visitor, 0),
            is_staff,
            problem: problem.as_ref().map(explained),
            typed,
            pictures: &PICTURES,
            categories: categories(&items),
            items,
        };
        Ok(page_with(problem.as_ref(), &admin))
    }
}
