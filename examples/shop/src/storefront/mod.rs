//! The service `storefront`: the pages of the shop.
//!
//! | page | contents |
//! | --- | --- |
//! | `/` | all goods; `?q=` searches, `?category=` filters |
//! | `/cart` | the cart |
//! | `/account` | registering and logging in |
//! | `/account/profile` | the user's address |
//! | `/my-orders`, `/my-orders/{id}` | the user's orders and their status |
//! | `/events` | an event for each change of the goods, as a stream |
//!
//! Goods are cached in memory, so visitors can browse even if the store and the other services are
//! down. Accounts and orders need other services, and a page says which feature is unavailable
//! while one of them is down. All pages work without JavaScript.

mod account;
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

use crate::backend::{self, CallOptions};
use crate::cache::{GoodsCache, GoodsVersion};
use crate::orders::{IDEMPOTENCY_KEY_FIELD, OrderReceipt, OrderView};
use crate::rules::goods::{Filter, Item, categories};
use crate::rules::money::Cents;
use crate::rules::order::{Status, Wish as RequestedItem};
use crate::web::{
    PageFrame, Visitor, WebContext, page_middleware, render, render_with_problem, static_files,
    to_sentence, with_cookies,
};
use account::{log_in, log_out, register, save_address, show_account, show_profile};
use cart::{Cart, CartForm, malformed_form};

/// Changes within this interval are combined into one event.
const EVENT_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct Storefront {
    web: WebContext,
    goods: GoodsCache,
    stop: CancellationToken,
}

/// Runs the service.
pub(crate) async fn run(mut service: Service, args: backend::Args) -> anyhow::Result<()> {
    service.response_timeout = backend::PAGE_TIMEOUT;
    let web = WebContext::new(&service, &args);
    let storefront = Storefront {
        web: web.clone(),
        goods: GoodsCache::watch(&service),
        stop: service.stop.clone(),
    };

    let pages = Router::new()
        .route("/", get(show_home))
        // The paths that receive forms also answer GET, because they remain in the browser's
        // address bar after an error.
        .route("/cart", get(show_cart).post(add_to_cart))
        .route("/cart/quantity", get(show_cart).post(set_quantities))
        .route("/checkout", get(show_cart).post(check_out))
        .route("/account", get(show_account))
        .route("/account/login", get(show_account).post(log_in))
        .route("/account/register", get(show_account).post(register))
        .route("/account/logout", get(show_account).post(log_out))
        .route("/account/profile", get(show_profile).post(save_address))
        .route("/my-orders", get(list_orders))
        .route("/my-orders/{id}", get(show_order))
        .fallback(async || Problem::not_found("such page"))
        .layer(middleware::from_fn_with_state(web, page_middleware));

    let router = pages
        .route("/events", get(stream_events))
        .nest("/assets", static_files())
        .nest("/pictures", static_files())
        .with_state(storefront);
    // Streams of events have a path of their own, so that they do not use up the limit on requests
    // for pages.
    service.serve(&["/", "/events"], router).await
}

/// What a page handler needs: the visitor, the request's headers and the service's shared state.
struct PageContext {
    web: WebContext,
    goods: GoodsCache,
    visitor: Visitor,
    headers: HeaderMap,
}

impl FromRequestParts<Storefront> for PageContext {
    type Rejection = Infallible;

    async fn from_request_parts(
        parts: &mut Parts,
        shop: &Storefront,
    ) -> Result<PageContext, Infallible> {
        Ok(PageContext {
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

impl PageContext {
    /// The cart, without products that are no longer sold.
    fn cart(&self) -> Cart {
        let mut cart = Cart::from_headers(&self.headers);
        cart.items
            .retain(|entry| !matches!(self.goods.item(&entry.product_id), Ok(None)));
        cart
    }

    /// Whether one of these items is in the cart's cookie, and is no longer sold.
    fn has_removed_product(&self, items: &[RequestedItem]) -> bool {
        let (stored, for_sale) = (Cart::from_headers(&self.headers), self.cart());
        let mut ids = items.iter().map(|item| &item.product_id);
        ids.any(|id| stored.quantity(id) > for_sale.quantity(id))
    }

    /// What the header of every page shows.
    fn frame(&self) -> PageFrame {
        self.web.frame(&self.visitor, self.cart().total_quantity())
    }
}

// Goods

#[derive(Template)]
#[template(path = "home.html")]
struct HomePage {
    frame: PageFrame,
    filter: Filter,
    categories: BTreeSet<String>,
    /// Each item, with its pieces in the cart.
    items: Vec<(Item, u32)>,
}

async fn show_home(
    context: PageContext,
    Query(version): Query<GoodsVersion>,
    Query(filter): Query<Filter>,
) -> Result<Response, Problem> {
    if !context.goods.has_version(version) {
        // The browser has learned of this version through `/events` on another instance, whose
        // cache is ahead of this one. The page's script retries.
        let message = "these goods have not arrived yet: try again in a moment";
        return Err(Problem::new(StatusCode::CONFLICT, message));
    }

    let items = context.goods.items()?;
    let categories = categories(&items);
    let cart = context.cart();
    let items = filter
        .select(items)?
        .into_iter()
        .map(|item| {
            let pieces = cart.quantity(&item.product_id);
            (item, pieces)
        })
        .collect();

    let home = HomePage {
        frame: context.frame(),
        filter,
        categories,
        items,
    };

    if context.headers.contains_key(COOKIE) {
        return Ok(render(&home));
    }
    // All visitors without a login and a cart see the same page, so the balancer may cache it for a
    // second.
    let cache_headers = [(CACHE_CONTROL, "max-age=0, s-maxage=1"), (VARY, "cookie")];
    Ok((AppendHeaders(cache_headers), render(&home)).into_response())
}

/// Tells open pages that the goods have changed.
async fn stream_events(State(shop): State<Storefront>) -> impl IntoResponse {
    // After a change, wait `EVENT_INTERVAL` for more, and then send the cache's version. The stream
    // ends when the service stops.
    let changes = futures::stream::unfold((shop.goods, shop.stop), async |(mut goods, stop)| {
        stop.run_until_cancelled(goods.changed()).await?;
        stop.run_until_cancelled(tokio::time::sleep(EVENT_INTERVAL))
            .await?;
        let event = Event::default()
            .event("goods")
            .data(goods.version().to_query());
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
struct AddToCartForm {
    product_id: String,
    /// The query string of the page that sent the form, to redirect back to it.
    #[serde(default)]
    from: String,
    /// The pieces in the cart, as that page has shown them.
    in_cart: Option<u32>,
}

#[derive(Debug, Deserialize)]
struct CartQuery {
    /// Selects a notice: `update` if quantities have just changed, and `checkout` if they have
    /// changed during a checkout, which then bought nothing.
    after: Option<String>,
}

#[derive(Template)]
#[template(path = "cart.html")]
struct CartPage {
    frame: PageFrame,
    lines: Vec<CartLine>,
    total: Cents,
    has_removed_product: bool,
    notice: Option<&'static str>,
    problem: Option<String>,
}

struct CartLine {
    item: Item,
    quantity: u32,
    /// The price times the quantity.
    sum: Cents,
}

async fn add_to_cart(
    context: PageContext,
    Form(form): Form<AddToCartForm>,
) -> Result<Response, Problem> {
    context.ensure_product_exists(&form.product_id)?;
    let mut cart = context.cart();
    // After a double click, the first request may already have added the piece.
    let wanted = form.in_cart.map(|shown| shown.saturating_add(1));
    if wanted != Some(cart.quantity(&form.product_id)) {
        cart.add_one(&form.product_id)?;
    }

    let filter: Filter = serde_urlencoded::from_str(&form.from).unwrap_or_default();
    // The fragment scrolls the page back to the product. IDs can contain non-ASCII letters.
    let location = format!(
        "/?{}#product-{}",
        filter.to_query(),
        url_encode(&form.product_id)
    );
    Ok(with_cookies(Redirect::to(&location), cart.to_cookie()))
}

fn url_encode(text: &str) -> String {
    // The encoder accepts only pairs, so encode one with an empty name, and remove its `=`.
    let pair = serde_urlencoded::to_string([("", text)]).unwrap_or_default();
    pair.trim_start_matches('=').to_owned()
}

async fn set_quantities(
    context: PageContext,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response, Problem> {
    let items = CartForm(fields).items()?;
    if items.is_empty() {
        return Err(malformed_form());
    }
    if context.has_removed_product(&items) {
        return Ok(Redirect::to("/cart").into_response());
    }

    let cart = context.cart_with_quantities(&items)?;
    Ok(with_cookies(
        Redirect::to("/cart?after=update"),
        cart.to_cookie(),
    ))
}

async fn show_cart(
    context: PageContext,
    Query(query): Query<CartQuery>,
) -> Result<Response, Problem> {
    let notice = match query.after.as_deref() {
        Some("update") => Some("Your cart has been updated."),
        Some("checkout") => Some(
            "Your cart has been updated, and nothing has been bought yet. Check the new total, then press Buy now.",
        ),
        _ => None,
    };
    let problem = None;
    context.cart_page(notice, problem)
}

impl PageContext {
    fn ensure_product_exists(&self, id: &str) -> Result<(), Problem> {
        match self.goods.item(id)? {
            Some(_) => Ok(()),
            None => Err(Problem::invalid(
                "product_id",
                "we do not sell this product",
            )),
        }
    }

    /// The visitor's cart with the quantities of `items` applied. Other lines do not change.
    fn cart_with_quantities(&self, items: &[RequestedItem]) -> Result<Cart, Problem> {
        let mut cart = self.cart();
        for entry in items {
            // A product that is no longer sold can still be removed.
            if entry.quantity > 0 {
                self.ensure_product_exists(&entry.product_id)?;
            }
            cart.set_quantity(&entry.product_id, entry.quantity)?;
        }
        Ok(cart)
    }

    fn cart_page_with_problem(&self, problem: Problem) -> Result<Response, Problem> {
        let notice = None;
        self.cart_page(notice, Some(problem))
    }

    fn cart_page(
        &self,
        notice: Option<&'static str>,
        problem: Option<Problem>,
    ) -> Result<Response, Problem> {
        let mut lines = Vec::new();
        for entry in self.cart().items {
            if let Some(item) = self.goods.item(&entry.product_id)? {
                lines.push(CartLine {
                    sum: Cents(item.product.price.0 * u64::from(entry.quantity)),
                    quantity: entry.quantity,
                    item,
                });
            }
        }

        let cart_page = CartPage {
            frame: self.frame(),
            total: Cents(lines.iter().map(|line| line.sum.0).sum()),
            lines,
            has_removed_product: self.has_removed_product(&Cart::from_headers(&self.headers).items),
            notice,
            problem: problem
                .as_ref()
                .map(|problem| to_sentence(&problem.message)),
        };
        Ok(render_with_problem(problem.as_ref(), &cart_page))
    }
}

// Orders

#[derive(Template)]
#[template(path = "orders.html")]
struct OrdersPage {
    frame: PageFrame,
    orders: Vec<OrderView>,
}

#[derive(Template)]
#[template(path = "order.html")]
struct OrderPage {
    frame: PageFrame,
    order: OrderView,
    explanation: &'static str,
}

fn order_call_options<'a>(
    visitor: &'a Visitor,
    idempotency_key: Option<&'a str>,
) -> CallOptions<'a> {
    CallOptions {
        idempotency_key,
        ..visitor.call("Ordering")
    }
}

async fn check_out(
    context: PageContext,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response, Problem> {
    let form = CartForm(fields);
    let (total_price, items) = (form.total_price()?, form.items()?);
    if context.has_removed_product(&items) {
        // The page of the cart says so, and shows the new total.
        return Ok(Redirect::to("/cart").into_response());
    }

    let cookie_cart = context.cart();
    if cookie_cart.items.is_empty() {
        // This was sent from an old page, and the cart has been bought or emptied since.
        let is_logged_in = context.visitor.user.is_some();
        let next = if is_logged_in {
            "/my-orders"
        } else {
            "/account?next=cart"
        };
        return Ok(Redirect::to(next).into_response());
    }

    let mut cart = context.cart_with_quantities(&items)?;
    let Some(user) = &context.visitor.user else {
        return Ok(with_cookies(
            Redirect::to("/account?next=cart"),
            cart.to_cookie(),
        ));
    };

    if cart.items != cookie_cart.items || form.is_edited() {
        // The form has changed quantities. Show the cart again, so that the customer sees the new
        // total before paying.
        let next = if cart.items.is_empty() {
            "/cart?after=update"
        } else {
            "/cart?after=checkout"
        };
        return Ok(with_cookies(Redirect::to(next), cart.to_cookie()));
    }

    let order = serde_json::json!({
        "user_id": user.id,
        "products": cart.items,
        "total_price": total_price,
    });
    let call = order_call_options(&context.visitor, Some(&cart.order_id));
    match context.web.backend.post("/orders", &order, call).await {
        Ok(OrderReceipt { order_id, .. }) => {
            let redirect = Redirect::to(&format!("/my-orders/{order_id}"));
            cart.items.clear();
            Ok(with_cookies(redirect, cart.to_cookie()))
        }
        Err(problem) if problem.field.as_deref() == Some(IDEMPOTENCY_KEY_FIELD) => {
            // An earlier checkout with this order ID succeeded, and the cart has changed since.
            // Give the cart a new ID, so that it can be bought as a separate order.
            let message = "you have already bought an earlier version of this cart: check your orders. \
                           To buy this as well, press the button again";
            cart.order_id = new_id();
            let page = context.cart_page_with_problem(Problem::new(problem.status, message))?;
            Ok(with_cookies(page, cart.to_cookie()))
        }
        Err(problem) => context.cart_page_with_problem(problem),
    }
}

async fn list_orders(context: PageContext) -> Result<Response, Problem> {
    if context.visitor.user.is_none() {
        return Ok(Redirect::to("/account").into_response());
    }

    let idempotency_key = None;
    let call = order_call_options(&context.visitor, idempotency_key);
    let orders = context.web.backend.get("/orders", call).await?;
    let frame = context.frame();
    Ok(render(&OrdersPage { frame, orders }))
}

async fn show_order(context: PageContext, Path(id): Path<String>) -> Result<Response, Problem> {
    if context.visitor.user.is_none() {
        return Ok(Redirect::to("/account").into_response());
    }
    // The ID becomes part of a URL below, and no order has other characters in its ID.
    if !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err(Problem::not_found("such order"));
    }

    let path = format!("/orders/{id}");
    let idempotency_key = None;
    let call = order_call_options(&context.visitor, idempotency_key);
    let order: OrderView = context.web.backend.get(&path, call).await?;

    let age = chrono::Utc::now() - order.order.created_at;
    Ok(render(&OrderPage {
        frame: context.frame(),
        explanation: order.status.explanation(age),
        order,
    }))
}
