//! The service `admin`: the page on which staff add and update products. The service
//! `catalogue-admin` stores them.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /admin` | the products and a form, or the login |
//! | `GET /admin?edit=ID` | the same, with this product in the form |
//! | `GET /admin?saved=ID` | the same, confirming that this product was saved |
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
use crate::rules::delivery::NEUTRAL_PICTURE;
use crate::rules::goods::{Item, Product, categories};
use crate::rules::money::Cents;
use crate::web::{Frame, Visitor, Web, call, explained, page_with, visit, with_cookies};

const PICTURES: [&str; 9] = [
    "/pictures/shirt.svg",
    "/pictures/trousers.svg",
    "/pictures/dress.svg",
    "/pictures/jacket.svg",
    "/pictures/hat.svg",
    "/pictures/scarf.svg",
    "/pictures/socks.svg",
    "/pictures/shoes.svg",
    NEUTRAL_PICTURE,
];

#[derive(Clone)]
struct Admin {
    web: Web,
    goods: Goods,
}

/// What staff have typed, as text: if something is wrong with it, it is shown again.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Typed {
    name: String,
    category: String,
    price: String,
    picture: String,
    description: String,
    image_url: String,
    quantity: String,
    expected_quantity: String,
    expected_price: String,
    /// The form has shown the values of the product, so an empty description or URL removes it.
    /// Otherwise empty fields change nothing.
    is_edit: bool,
}

#[derive(Debug, Deserialize)]
struct Chosen {
    /// The ID of the product that the form shows.
    edit: Option<String>,
    /// The ID of the product that has just been saved.
    #[serde(default)]
    saved: String,
}

#[derive(Template)]
#[template(path = "admin.html")]
struct AdminPage {
    frame: Frame,
    is_staff: bool,
    problem: Option<String>,
    /// The ID of the product that has just been saved, or empty.
    saved: String,
    typed: Typed,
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
    Query(Chosen { edit, saved }): Query<Chosen>,
) -> Result<Response, Problem> {
    let mut typed = Typed::default();
    if visitor.is_staff() {
        admin.goods.reach(version).await;
        if let Some(id) = edit {
            let item = admin.goods.item(&id)?;
            typed = Typed::edit(
                item.ok_or_else(|| Problem::not_found("such product"))?
                    .product,
            );
        }
    }
    admin.page(&visitor, typed, saved, None)
}

async fn log_in(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(login): Form<Login>,
) -> Result<Response, Problem> {
    match admin.web.log_in(&login).await {
        Ok(cookies) => Ok(with_cookies(Redirect::to("/admin"), cookies)),
        Err(problem) => admin.page(&visitor, Typed::default(), String::new(), Some(problem)),
    }
}

async fn save(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(typed): Form<Typed>,
) -> Result<Response, Problem> {
    if visitor.user.is_none() {
        let problem = Problem::new(
            StatusCode::UNAUTHORIZED,
            "nothing was saved: log in again first",
        );
        return admin.page(&visitor, typed, String::new(), Some(problem));
    }
    let is_from_list = !typed.expected_quantity.is_empty();
    match admin.store(&visitor, &typed).await {
        Ok(Saved {
            product_id,
            revision,
        }) => {
            let version = Version {
                products: revision,
                stock: revision,
            };
            let saved = serde_urlencoded::to_string([("saved", product_id)]).unwrap_or_default();
            let fragment = if is_from_list { "#saved" } else { "" };
            let back = format!("/admin?{}&{saved}{fragment}", version.query());
            Ok(Redirect::to(&back).into_response())
        }
        Err(problem) => {
            // The form for new products sets the stock whatever was sold in the meantime. So a
            // change to the list is not copied there.
            let typed = if is_from_list {
                Typed::default()
            } else {
                typed
            };
            admin.page(&visitor, typed, String::new(), Some(problem))
        }
    }
}

impl Typed {
    /// The form for a product. Price and quantity are changed in the list, which notices what has
    /// happened in the meantime.
    fn edit(product: Product) -> Typed {
        let has_image = product.image_url != product.picture;
        Typed {
            name: product.name,
            category: product.category,
            picture: product.picture,
            description: product.description,
            image_url: if has_image {
                product.image_url
            } else {
                String::new()
            },
            is_edit: true,
            ..Typed::default()
        }
    }

    /// The paths to choose from, with their labels. Programs may have given the product another
    /// one.
    fn pictures(&self) -> Vec<(&str, &str)> {
        let own = Some(&*self.picture).filter(|own| !own.is_empty() && !PICTURES.contains(own));
        let label = |path| {
            (
                path,
                str::trim_start_matches(path, "/pictures/").trim_end_matches(".svg"),
            )
        };
        PICTURES.into_iter().chain(own).map(label).collect()
    }

    fn delivery(&self) -> Result<Value, Problem> {
        let text = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let removable = |typed: &str| text(typed).or_else(|| self.is_edit.then(String::new));
        // What is not a number stays text, so that the service rejects it and says what it expects.
        let number = |typed: &str| {
            text(typed).map(|text| text.parse().map_or(Value::String(text), Value::Number))
        };
        let price = text(&self.price)
            .as_deref()
            .map(Cents::from_typed)
            .transpose();
        let price = price.map_err(|cause| Problem::invalid("price", cause))?;
        Ok(json!({
            "name": self.name.trim(),
            "category": text(&self.category),
            "price": price,
            "picture": text(&self.picture),
            "description": removable(&self.description),
            "image_url": removable(&self.image_url),
            "quantity": number(&self.quantity),
            "expected_quantity": number(&self.expected_quantity),
            "expected_price": number(&self.expected_price),
        }))
    }
}

impl Admin {
    async fn store(&self, visitor: &Visitor, typed: &Typed) -> Result<Saved, Problem> {
        let call = Call {
            token: visitor.token.as_deref(),
            ..call("Changing products")
        };
        let delivery = typed.delivery()?;
        self.web
            .backend
            .post("/admin/products", &delivery, call)
            .await
    }

    fn page(
        &self,
        visitor: &Visitor,
        typed: Typed,
        saved: String,
        problem: Option<Problem>,
    ) -> Result<Response, Problem> {
        let is_staff = visitor.is_staff();
        let items = if is_staff {
            self.goods.items()?
        } else {
            Vec::new()
        };
        let admin = AdminPage {
            frame: self.web.frame(visitor, 0),
            is_staff,
            problem: problem.as_ref().map(explained),
            saved,
            typed,
            categories: categories(&items),
            items,
        };
        Ok(page_with(problem.as_ref(), &admin))
    }
}
