//! The service `storefront`: the pages of the shop.
//!
//! | page | contents |
//! | --- | --- |
//! | `/` | all goods; `?q=` searches, `?category=` filters |
//! | `/cart` | the cart |
//! | `/account` | registering and logging in |
//! | `/my-orders`, `/my-orders/{id}` | what became of orders |
//! | `/events` | an event for each change of the goods, as a stream |
//!
//! Goods come from memory, so visitors can browse even if nothing else works. Everything else is
//! done by other services, and a page says what is missing while one of them is gone. All pages
//! work without JavaScript.

mod cart;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use askama::Template;
use axum::extract::{Form, FromRequestParts, Path, Query, State};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Router, middleware};
use example_service::{Problem, Service, new_id};
use http::header::{CACHE_CONTROL, COOKIE, VARY};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use crate::accounts::Login;
use crate::backend::{self, Call};
use crate::cache::{Goods, Version};
use crate::orders::{KEY_FIELD, OrderView, Placed};
use crate::rules::goods::{Filter, Item, categories};
use crate::rules::money::Cents;
use crate::rules::order::Wish;
use crate::web::{
    Frame, Visitor, Web, call, explained, files, page, page_with, sentence, visit, with_cookies,
};
use cart::{Cart, CartForm, unreadable};

/// Changes that come faster are one event.
const EVENT_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct Storefront {
    web: Web,
    goods: Goods,
    stop: CancellationToken,
}

/// Runs the service.
pub(crate) async fn run(mut service: Service, args: backend::Args) -> anyhow::Result<()> {
    service.response_timeout = backend::PAGE_TIMEOUT;
    let web = Web::open(&service, &args);
    let storefront = Storefront {
        web: web.clone(),
        goods: Goods::follow(&service),
        stop: service.stop.clone(),
    };
    let pages = Router::new()
        .route("/", get(home))
        // Pages that answer a form can be loaded again.
        .route("/cart", get(show_cart).post(add_to_cart))
        .route("/cart/quantity", get(show_cart).post(set_quantities))
        .route("/checkout", get(show_cart).post(check_out))
        .route("/account", get(show_account))
        .route("/account/login", get(show_account).post(log_in))
        .route("/account/register", get(show_account).post(register))
        .route("/account/logout", get(show_account).post(log_out))
        .route("/my-orders", get(list_orders))
        .route("/my-orders/{id}", get(show_order))
        .fallback(async || Problem::not_found("such page"))
        .layer(middleware::from_fn_with_state(web, visit));
    let router = pages
        .route("/events", get(events))
        .nest("/assets", files())
        .nest("/pictures", files())
        .with_state(storefront);
    // Streams of events have a path of their own, so that they do not use up the limit on requests
    // for pages.
    service.serve(&["/", "/events"], router).await
}

/// Who asks for a page, and what the page is made of.
struct Guest {
    web: Web,
    goods: Goods,
    visitor: Visitor,
    headers: HeaderMap,
}

impl FromRequestParts<Storefront> for Guest {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, shop: &Storefront) -> Result<Guest, Infallible> {
        Ok(Guest {
            web: shop.web.clone(),
            goods: shop.goods.clone(),
            visitor: parts
                .extensions
                .get::<Visitor>()
                .cloned()
                .unwrap_or_default(),
            headers: parts.headers.clone(),
        })
    }
}

impl Guest {
    /// The cart, without products that are no longer sold.
    fn cart(&self) -> Cart {
        let mut cart = Cart::of(&self.headers);
        let is_sold = |id: &str| !matches!(self.goods.item(id), Ok(None));
        cart.wishes.retain(|wish| is_sold(&wish.product_id));
        cart
    }

    fn frame(&self) -> Frame {
        self.web.frame(&self.visitor, self.cart().pieces())
    }
}

// Goods

#[derive(Template)]
#[template(path = "home.html")]
struct HomePage {
    frame: Frame,
    filter: Filter,
    categories: BTreeSet<String>,
    /// Each item, with its pieces in the cart.
    items: Vec<(Item, u32)>,
}

async fn home(
    guest: Guest,
    Query(version): Query<Version>,
    Query(filter): Query<Filter>,
) -> Result<Response, Problem> {
    if !guest.goods.have(version) {
        // Another instance has told the page of a change that has not arrived here yet. The page's
        // script asks again.
        let message = "these goods have not arrived yet: try again in a moment";
        return Err(Problem::new(StatusCode::CONFLICT, message));
    }
    let items = guest.goods.items()?;
    let categories = categories(&items);
    let cart = guest.cart();
    let with_pieces = |item: Item| {
        let pieces = cart.quantity(&item.product_id);
        (item, pieces)
    };
    let items = filter.select(items)?.into_iter().map(with_pieces).collect();
    let home = HomePage {
        frame: guest.frame(),
        filter,
        categories,
        items,
    };
    if guest.headers.contains_key(COOKIE) {
        return Ok(page(&home));
    }
    // All visitors without a login and a cart see the same. The balancer asks for it only once a
    // second.
    let shared = [(CACHE_CONTROL, "max-age=0, s-maxage=1"), (VARY, "cookie")];
    Ok((AppendHeaders(shared), page(&home)).into_response())
}

/// Tells open pages that the goods have changed.
async fn events(State(shop): State<Storefront>) -> impl IntoResponse {
    let changes = futures::stream::unfold((shop.goods, shop.stop), async |(mut goods, stop)| {
        stop.run_until_cancelled(goods.changed()).await?;
        stop.run_until_cancelled(tokio::time::sleep(EVENT_PAUSE))
            .await?;
        let event = Event::default()
            .event("goods")
            .data(goods.version().query());
        Some((Ok::<_, Infallible>(event), (goods, stop)))
    });
    // Otherwise nginx holds events back until a buffer is full.
    (
        [("x-accel-buffering", "no")],
        Sse::new(changes).keep_alive(KeepAlive::default()),
    )
}

// Cart

#[derive(Debug, Deserialize)]
struct Addition {
    product_id: String,
    /// The filter of the page, to return there.
    #[serde(default)]
    from: String,
}

#[derive(Debug, Deserialize)]
struct CartQuery {
    /// What has just happened to the cart.
    after: Option<String>,
}

#[derive(Template)]
#[template(path = "cart.html")]
struct CartPage {
    frame: Frame,
    lines: Vec<CartLine>,
    total: Cents,
    notice: Option<&'static str>,
    problem: Option<String>,
}

struct CartLine {
    item: Item,
    quantity: u32,
    sum: Cents,
}

async fn add_to_cart(guest: Guest, Form(addition): Form<Addition>) -> Result<Response, Problem> {
    guest.check_product(&addition.product_id)?;
    let mut cart = guest.cart();
    cart.add(&addition.product_id)?;
    let filter: Filter = serde_urlencoded::from_str(&addition.from).unwrap_or_default();
    // The fragment keeps the visitor's place. It is encoded, because IDs can have letters of any
    // script.
    let id = serde_urlencoded::to_string([("", addition.product_id.as_str())]).unwrap_or_default();
    let back = format!(
        "/?{}#product-{}",
        filter.query(),
        id.trim_start_matches('=')
    );
    Ok(with_cookies(Redirect::to(&back), cart.cookie()))
}

async fn set_quantities(
    guest: Guest,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response, Problem> {
    let wishes = CartForm(fields).wishes()?;
    if wishes.is_empty() {
        return Err(unreadable());
    }
    let cart = guest.cart_with(&wishes)?;
    Ok(with_cookies(
        Redirect::to("/cart?after=update"),
        cart.cookie(),
    ))
}

async fn show_cart(guest: Guest, Query(query): Query<CartQuery>) -> Result<Response, Problem> {
    let notice = match query.after.as_deref() {
        Some("update") => Some("Your cart has been updated."),
        Some("checkout") => Some(
            "Your cart has been updated, and nothing has been bought yet. Check the new total, then press Buy now.",
        ),
        _ => None,
    };
    guest.cart_page(notice, None)
}

impl Guest {
    fn check_product(&self, id: &str) -> Result<(), Problem> {
        let unknown = || Problem::invalid("product_id", "we do not sell this product");
        self.goods.item(id)?.map(drop).ok_or_else(unknown)
    }

    /// The cart with these quantities. Its other lines stay as they are.
    fn cart_with(&self, wishes: &[Wish]) -> Result<Cart, Problem> {
        let mut cart = self.cart();
        for wish in wishes {
            if wish.quantity > 0 {
                self.check_product(&wish.product_id)?;
            }
            cart.set(&wish.product_id, wish.quantity)?;
        }
        Ok(cart)
    }

    fn cart_page(
        &self,
        notice: Option<&'static str>,
        problem: Option<Problem>,
    ) -> Result<Response, Problem> {
        let mut lines = Vec::new();
        for wish in self.cart().wishes {
            if let Some(item) = self.goods.item(&wish.product_id)? {
                lines.push(CartLine {
                    sum: Cents(item.product.price.0 * u64::from(wish.quantity)),
                    quantity: wish.quantity,
                    item,
                });
            }
        }
        let cart_page = CartPage {
            frame: self.frame(),
            total: Cents(lines.iter().map(|line| line.sum.0).sum()),
            lines,
            notice,
            problem: problem.as_ref().map(|problem| sentence(&problem.message)),
        };
        Ok(page_with(problem.as_ref(), &cart_page))
    }
}

// Orders

#[derive(Template)]
#[template(path = "orders.html")]
struct OrdersPage {
    frame: Frame,
    orders: Vec<OrderView>,
}

#[derive(Template)]
#[template(path = "order.html")]
struct OrderPage {
    frame: Frame,
    order: OrderView,
    explanation: &'static str,
}

fn ordering<'a>(visitor: &'a Visitor, idempotency_key: Option<&'a str>) -> Call<'a> {
    Call {
        token: visitor.token.as_deref(),
        idempotency_key,
        ..call("Ordering")
    }
}

async fn check_out(
    guest: Guest,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response, Problem> {
    let form = CartForm(fields);
    let total_price = form.total_price()?;
    let stored = guest.cart();
    if stored.wishes.is_empty() {
        // This was sent from an old page, and the cart has been bought or emptied since.
        let is_known = guest.visitor.user.is_some();
        let next = if is_known {
            "/my-orders"
        } else {
            "/account?next=cart"
        };
        return Ok(Redirect::to(next).into_response());
    }
    let mut cart = guest.cart_with(&form.wishes()?)?;
    let Some(user) = &guest.visitor.user else {
        return Ok(with_cookies(
            Redirect::to("/account?next=cart"),
            cart.cookie(),
        ));
    };
    if cart.wishes != stored.wishes {
        // Nobody pays a total that no page has shown.
        let next = if cart.wishes.is_empty() {
            "/cart?after=update"
        } else {
            "/cart?after=checkout"
        };
        return Ok(with_cookies(Redirect::to(next), cart.cookie()));
    }
    let order = serde_json::json!({
        "user_id": user.id,
        "products": cart.wishes,
        "total_price": total_price,
    });
    let call = ordering(&guest.visitor, Some(&cart.order_id));
    match guest.web.backend.post("/orders", &order, call).await {
        Ok(Placed { order_id, .. }) => {
            let placed = Redirect::to(&format!("/my-orders/{order_id}"));
            cart.wishes.clear();
            Ok(with_cookies(placed, cart.cookie()))
        }
        Err(problem) if problem.field.as_deref() == Some(KEY_FIELD) => {
            // An earlier attempt did work, and the cart has changed since.
            let message = "you have already bought an earlier version of this cart: check your orders. \
                           To buy this as well, press the button again";
            cart.order_id = new_id();
            let page = guest.cart_page(None, Some(Problem::new(problem.status, message)))?;
            Ok(with_cookies(page, cart.cookie()))
        }
        Err(problem) => guest.cart_page(None, Some(problem)),
    }
}

async fn list_orders(guest: Guest) -> Result<Response, Problem> {
    if guest.visitor.user.is_none() {
        return Ok(Redirect::to("/account").into_response());
    }
    let call = ordering(&guest.visitor, None);
    let orders = guest.web.backend.get("/orders", call).await?;
    let frame = guest.frame();
    Ok(page(&OrdersPage { frame, orders }))
}

async fn show_order(guest: Guest, Path(id): Path<String>) -> Result<Response, Problem> {
    if guest.visitor.user.is_none() {
        return Ok(Redirect::to("/account").into_response());
    }
    if !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err(Problem::not_found("such order"));
    }
    let path = format!("/orders/{id}");
    let call = ordering(&guest.visitor, None);
    let order: OrderView = guest.web.backend.get(&path, call).await?;
    let age = chrono::Utc::now() - order.order.created_at;
    Ok(page(&OrderPage {
        frame: guest.frame(),
        explanation: order.status.explained(age),
        order,
    }))
}

// Account

/// What a visitor has typed to register or to log in.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Typed {
    username: String,
    password: String,
    email: String,
    /// The page to go to afterwards.
    next: String,
}

#[derive(Template)]
#[template(path = "account.html")]
struct AccountPage {
    frame: Frame,
    problem: Option<String>,
    /// Shown again, except for the password.
    typed: Typed,
}

async fn show_account(guest: Guest, Query(typed): Query<Typed>) -> Response {
    guest.account_page(typed, None)
}

async fn register(guest: Guest, Form(typed): Form<Typed>) -> Response {
    let account = serde_json::json!({
        "username": typed.username, "password": typed.password, "email": typed.email,
    });
    let registered = guest
        .web
        .backend
        .post("/register", &account, call("Registering"));
    let registered: Result<serde_json::Value, Problem> = registered.await;
    if let Err(problem) = registered {
        return guest.account_page(typed, Some(&problem));
    }
    guest.log_in(&typed).await.unwrap_or_else(|problem| {
        let message =
            "your account has been created, but we could not log you in: log in again in a moment";
        guest.account_page(typed, Some(&Problem::new(problem.status, message)))
    })
}

async fn log_in(guest: Guest, Form(typed): Form<Typed>) -> Response {
    let logged_in = guest.log_in(&typed).await;
    logged_in.unwrap_or_else(|problem| guest.account_page(typed, Some(&problem)))
}

async fn log_out(guest: Guest) -> Response {
    with_cookies(Redirect::to("/"), guest.web.log_out(&guest.visitor).await)
}

impl Guest {
    async fn log_in(&self, typed: &Typed) -> Result<Response, Problem> {
        let login = Login {
            username: typed.username.clone(),
            password: typed.password.clone(),
        };
        let next = if typed.next == "cart" { "/cart" } else { "/" };
        Ok(with_cookies(
            Redirect::to(next),
            self.web.log_in(&login).await?,
        ))
    }

    fn account_page(&self, typed: Typed, problem: Option<&Problem>) -> Response {
        let account = AccountPage {
            frame: self.frame(),
            problem: problem.map(explained),
            typed,
        };
        page_with(problem, &account)
    }
}
