//! The page on which staff see orders, and mark them as shipped. The service `orders` does both.

use askama::Template;
use axum::Extension;
use axum::extract::{Form, Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use example_service::Problem;
use serde::Deserialize;

use super::{Admin, require_login};
use crate::orders::shipping::{Shipment, StaffOrder};
use crate::rules::order::Status;
use crate::web::{PageFrame, Visitor, render_with_problem, to_sentence};

#[derive(Debug, Deserialize)]
pub(super) struct OrdersQuery {
    /// Whether an order has just been shipped.
    #[serde(default)]
    shipped: bool,
}

#[derive(Template)]
#[template(path = "admin_orders.html")]
struct OrdersPage {
    frame: PageFrame,
    problem: Option<String>,
    has_shipped: bool,
    /// The paid orders, the oldest first.
    to_ship: Vec<StaffOrder>,
    /// The newest first.
    others: Vec<StaffOrder>,
}

pub(super) async fn show_orders(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<OrdersQuery>,
) -> Result<Response, Problem> {
    if !visitor.is_staff() {
        return Ok(Redirect::to("/admin").into_response());
    }
    let problem = None;
    admin.orders_page(&visitor, query.shipped, problem).await
}

pub(super) async fn ship_order(
    State(admin): State<Admin>,
    Extension(visitor): Extension<Visitor>,
    Form(shipment): Form<Shipment>,
) -> Result<Response, Problem> {
    require_login(&visitor)?;
    let (backend, call) = (&admin.web.backend, visitor.call("Shipping"));
    match backend.post("/staff/orders/ship", &shipment, call).await {
        Ok(()) => Ok(Redirect::to("/admin/orders?shipped=true").into_response()),
        // Asking for the list as well could take longer than the balancer waits for this page.
        Err(problem) if problem.status.is_server_error() => Err(problem),
        Err(problem) => {
            let has_shipped = false;
            admin
                .orders_page(&visitor, has_shipped, Some(problem))
                .await
        }
    }
}

impl Admin {
    async fn orders_page(
        &self,
        visitor: &Visitor,
        has_shipped: bool,
        problem: Option<Problem>,
    ) -> Result<Response, Problem> {
        let call = visitor.call("The list of orders");
        let orders: Vec<StaffOrder> = self.web.backend.get("/staff/orders", call).await?;
        let is_paid = |order: &StaffOrder| order.view.status == Status::Paid;
        let (to_ship, mut others): (Vec<_>, Vec<_>) = orders.into_iter().partition(is_paid);
        others.reverse();

        let cart_quantity = 0;
        let page = OrdersPage {
            frame: self.web.frame(visitor, cart_quantity),
            problem: problem
                .as_ref()
                .map(|problem| to_sentence(&problem.message)),
            has_shipped,
            to_ship,
            others,
        };
        Ok(render_with_problem(problem.as_ref(), &page))
    }
}
