//! The service `admin`: the pages for staff. This file has the page of the products, which the
//! service `catalogue-admin` stores.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /admin` | the products and a form, or the login |
//! | `GET /admin?edit=ID` | the same, with this product in the form |
//! | `GET /admin?saved=ID` | the same, confirming that this product was saved |
//! | `POST /admin/login`, `POST /admin` | logs in, or saves a product; then redirects to the page |
//! | `POST /admin/remove` | removes a product; then redirects to the page |
//! | `GET /admin/orders`, `POST /admin/orders` | the page of the [`orders`]; ships one |
//!
//! A `GoodsVersion` holds the revisions that the cache of products and stock must reach, so that
//! the page shows what was just saved. A `Problem` is an HTTP error response.

mod orders;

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
use crate::backend;
use crate::cache::{GoodsCache, GoodsVersion};
use crate::catalogue_admin::{Removal, SavedProduct};
use crate::rules::goods::{Item, Product, categories, product_id_from_name};
use crate::rules::money::Cents;
use crate::rules::product_update::DEFAULT_PICTURE;
use crate::web::{
    PageFrame, Visitor, WebContext, describe_problem, page_middleware, render_with_problem,
    with_cookies,
};

const PICTURES: [&str; 9] = [
    "/pictures/shirt.svg",
    "/pictures/trousers.svg",
    "/pictures/dress.svg",
    "/pictures/jacket.svg",
    "/pictures/hat.svg",
    "/pictures/scarf.svg",
    "/pictures/socks.svg",
    "/pictures/shoes.svg",
    DEFAULT_PICTURE,
];

#[derive(Clone)]
struct Admin {
    web: WebContext,
    goods: GoodsCache,
}

/// What staff have typed, as text: if something is wrong with it, it is shown again.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ProductForm {
    name: String,
    category: String,
    price: String,
    picture: String,
    description: String,
    image_url: String,
    quantity: String,
    /// The quantity that the page showed. Only the small form in each row of the product list sends
    /// it and `expected_price`, so that concurrent changes are detected.
    expected_quantity: String,
    expected_price: String,
    /// Whether the form was prefilled with the product's values. If so, an empty description or
    /// image URL removes that value. Otherwise empty fields change nothing.
    is_edit: bool,
}

#[derive(Debug, Default, Deserialize)]
struct PageQuery {
    /// The ID of the product that the form shows.
    edit: Option<String>,
    /// The ID of the product that has just been saved.
    #[serde(default)]
    saved: String,
    /// Whether a product has just been removed.
    #[serde(default)]
    removed: bool,
}

#[derive(Template)]
#[template(path = "admin.html")]
struct AdminPage {
    frame: PageFrame,
    is_staff: bool,
    problem: Option<String>,
    query: PageQuery,
    form: ProductForm,
    categories: BTreeSet<String>,
    items: Vec<Item>,
}

/// Runs the service.
pub(crate) async fn run(mut service: Service, args: backend::Args) -> anyhow::Result<()> {
    service.response_timeout = backend::PAGE_TIMEOUT;
    let web = WebContext::new(&service, &args);
    let admin = Admin {
        web: web.clone(),
        goods: GoodsCache::watch(&service),
    };

    let router = Router::new()
        .route("/admin", get(show_page).post(save_product))
        .route("/admin/login", get(show_page).post(log_in))
        .route("/admin/remove", get(show_page).post(remove_product))
        .route(
            "/admin/orders",
            get(orders::show_orders).post(orders::ship_order),
        )
        .fallback(async || Problem::not_found("such page"))
        .layer(middleware::from_fn_with_state(web, page_middleware))
        .with_state(admin);
    service.serve(&["/admin"], router).await
}

async fn show_page(
    State(mut admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Query(version): Query<GoodsVersion>,
    Query(query): Query<PageQuery>,
) -> Result<Response, Problem> {
    let mut form = ProductForm::default();
    if visitor.is_staff() {
        admin.goods.wait_for_version(version).await;
        if let Some(id) = &query.edit {
            let item = admin.goods.item(id)?;
            form = ProductForm::from_product(
                item.ok_or_else(|| Problem::not_found("such product"))?
                    .product,
            );
        }
    }

    let problem = None;
    admin.render_page(&visitor, form, query, problem)
}

async fn log_in(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(login): Form<Login>,
) -> Result<Response, Problem> {
    match admin.web.log_in(&login).await {
        Ok(cookies) => Ok(with_cookies(Redirect::to("/admin"), cookies)),
        Err(problem) => admin.render_page(
            &visitor,
            ProductForm::default(),
            PageQuery::default(),
            Some(problem),
        ),
    }
}

async fn save_product(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(form): Form<ProductForm>,
) -> Result<Response, Problem> {
    if let Err(problem) = require_login(&visitor) {
        return admin.render_page(&visitor, form, PageQuery::default(), Some(problem));
    }

    let is_from_list = !form.expected_quantity.is_empty();
    match admin.submit_product(&visitor, &form).await {
        Ok(saved) => {
            let saved_query =
                serde_urlencoded::to_string([("saved", &saved.product_id)]).unwrap_or_default();
            let fragment = if is_from_list { "#saved" } else { "" };
            let location = format!("{}&{saved_query}{fragment}", page_after(&saved));
            Ok(Redirect::to(&location).into_response())
        }
        Err(problem)
            if problem.status.is_client_error()
                && (is_from_list || form.is_edit)
                && admin.is_removed(&form.name) =>
        {
            Err(Problem::new(
                StatusCode::CONFLICT,
                "this product has been removed in the meantime",
            ))
        }
        Err(problem) => {
            // Input from a row of the product list is not shown again in the main form. Submitting
            // it from there would overwrite the stock, and ignore sales in the meantime.
            let form = if is_from_list {
                ProductForm::default()
            } else {
                form
            };
            admin.render_page(&visitor, form, PageQuery::default(), Some(problem))
        }
    }
}

async fn remove_product(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(removal): Form<Removal>,
) -> Result<Response, Problem> {
    require_login(&visitor)?;
    let (backend, call) = (&admin.web.backend, visitor.call("Removing products"));
    match backend.post("/admin/products/remove", &removal, call).await {
        Ok(saved) => {
            let location = format!("{}&removed=true", page_after(&saved));
            Ok(Redirect::to(&location).into_response())
        }
        Err(problem) => admin.render_page(
            &visitor,
            ProductForm::default(),
            PageQuery::default(),
            Some(problem),
        ),
    }
}

fn require_login(visitor: &Visitor) -> Result<(), Problem> {
    let message = "nothing was saved: log in again first";
    match visitor.user {
        Some(_) => Ok(()),
        None => Err(Problem::new(StatusCode::UNAUTHORIZED, message)),
    }
}

/// The address of the page that waits for this change.
fn page_after(saved: &SavedProduct) -> String {
    let version = GoodsVersion {
        products: saved.revision,
        stock: saved.revision,
    };
    format!("/admin?{}", version.to_query())
}

impl ProductForm {
    fn product_id(&self) -> String {
        product_id_from_name(&self.name)
    }

    /// The form for editing a product. It has no price and quantity: staff change those in the
    /// product list, whose forms detect concurrent changes.
    fn from_product(product: Product) -> ProductForm {
        // The cache puts the picture's path into `image_url` if the product has no image.
        let has_image = product.image_url != product.picture;
        ProductForm {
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
            ..ProductForm::default()
        }
    }

    /// The paths of the pictures to choose from, with their labels. They include the product's
    /// current picture, which a client of the API may have set to any path.
    fn pictures(&self) -> Vec<(&str, &str)> {
        let mut paths: Vec<&str> = PICTURES.to_vec();
        if !self.picture.is_empty() && !paths.contains(&self.picture.as_str()) {
            paths.push(&self.picture);
        }

        paths
            .into_iter()
            .map(|path| {
                let label = path
                    .trim_start_matches("/pictures/")
                    .trim_end_matches(".svg");
                (path, label)
            })
            .collect()
    }

    /// The JSON body for `POST /admin/products`.
    fn to_request_body(&self) -> Result<Value, Problem> {
        let non_empty = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        // The API ignores a null field, and removes the value of an empty one.
        let empty_only_if_editing =
            |input: &str| non_empty(input).or_else(|| self.is_edit.then(String::new));
        // Non-numeric input is sent as text, so that the service rejects it with a useful message.
        let number_or_text = |input: &str| {
            non_empty(input).map(|text| text.parse().map_or(Value::String(text), Value::Number))
        };

        let price = non_empty(&self.price)
            .as_deref()
            .map(Cents::from_user_input)
            .transpose();
        let price = price.map_err(|cause| Problem::invalid("price", cause))?;

        Ok(json!({
            "name": self.name.trim(),
            "category": non_empty(&self.category),
            "price": price,
            "picture": non_empty(&self.picture),
            "description": empty_only_if_editing(&self.description),
            "image_url": empty_only_if_editing(&self.image_url),
            "quantity": number_or_text(&self.quantity),
            "expected_quantity": number_or_text(&self.expected_quantity),
            "expected_price": number_or_text(&self.expected_price),
        }))
    }
}

impl Admin {
    fn is_removed(&self, name: &str) -> bool {
        matches!(self.goods.item(&product_id_from_name(name)), Ok(None))
    }

    async fn submit_product(
        &self,
        visitor: &Visitor,
        form: &ProductForm,
    ) -> Result<SavedProduct, Problem> {
        let call = visitor.call("Changing products");
        let body = form.to_request_body()?;
        self.web.backend.post("/admin/products", &body, call).await
    }

    fn render_page(
        &self,
        visitor: &Visitor,
        form: ProductForm,
        query: PageQuery,
        problem: Option<Problem>,
    ) -> Result<Response, Problem> {
        let is_staff = visitor.is_staff();
        let items = if is_staff {
            self.goods.items()?
        } else {
            Vec::new()
        };

        let cart_quantity = 0;
        let page = AdminPage {
            frame: self.web.frame(visitor, cart_quantity),
            is_staff,
            problem: problem.as_ref().map(describe_problem),
            query,
            form,
            categories: categories(&items),
            items,
        };
        Ok(render_with_problem(problem.as_ref(), &page))
    }
}
