//! A payment provider, as another company would run it: slow, and sometimes failing.
//!
//! `POST /charges` `{"order_id", "amount"}` answers `"approved"` or `"declined"`. An order is
//! charged once, however often the request is repeated. `GET /charges` lists all charges. They are
//! kept in memory only.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use axum::{Json, Router, middleware, routing::get};
use example_service::{Input, Problem, observe};
use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::rules::money::Cents;

/// Flags of the provider.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Address to listen on
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:3900")]
    pub(crate) listen_provider: SocketAddr,
    /// Longest time that a charge takes, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 300)]
    pub(crate) slow: u64,
    /// Requests that fail, in percent; half of them after the customer was charged
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) fail: u32,
    /// Larger amounts are declined
    #[arg(long, value_name = "AMOUNT", default_value = "1000")]
    pub(crate) limit: Cents,
}

/// A request to charge a customer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Charge {
    /// Requests with the same ID are the same charge. Customers choose the IDs of their orders, so
    /// this contains the user's ID too.
    pub(crate) order_id: String,
    /// How much.
    pub(crate) amount: Cents,
}

/// The provider's decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    /// The customer has paid.
    Approved,
    /// The customer cannot pay.
    Declined,
}

/// The provider's record of a charge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LedgerEntry {
    /// The amount.
    pub(crate) amount: Cents,
    /// The decision.
    pub(crate) verdict: Verdict,
    /// The number of requests for this charge, including repeated ones.
    pub(crate) requests: u32,
}

struct Provider {
    args: Args,
    ledger: Mutex<BTreeMap<String, LedgerEntry>>,
}

/// Runs the provider.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    let address = args.listen_provider;
    let listener = tokio::net::TcpListener::bind(address).await;
    let listener = listener.with_context(|| {
        format!("cannot listen on {address}: choose another port with --listen-provider")
    })?;
    tracing::info!(%address, "the payment provider is open");

    let provider = Provider {
        args,
        ledger: Mutex::default(),
    };
    let router = Router::new()
        .route("/charges", get(list_charges).post(charge))
        // Traces and logs each request.
        .layer(middleware::from_fn(observe))
        .with_state(Arc::new(provider));

    let shutdown_signal = kv_process::lifeline::shutdown()?;
    Ok(axum::serve(listener, router)
        .with_graceful_shutdown(shutdown_signal)
        .await?)
}

async fn charge(
    State(provider): State<Arc<Provider>>,
    Input(charge): Input<Charge>,
) -> Result<Json<Verdict>, Problem> {
    let simulated_failure =
        || Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "something went wrong");
    let random_percent = rand::random_range(0..100);
    let failure_percent = provider.args.fail;
    let delay_ms_max = provider.args.slow;
    let delay = Duration::from_millis(rand::random_range(0..=delay_ms_max));
    tokio::time::sleep(delay).await;

    // Half of the failures happen before the charge, and half after it.
    if random_percent < failure_percent / 2 {
        return Err(simulated_failure());
    }
    let verdict = provider.record_charge(charge);
    if random_percent < failure_percent {
        return Err(simulated_failure());
    }
    Ok(Json(verdict))
}

async fn list_charges(
    State(provider): State<Arc<Provider>>,
) -> Json<BTreeMap<String, LedgerEntry>> {
    Json(provider.ledger.lock().clone())
}

impl Provider {
    fn record_charge(&self, charge: Charge) -> Verdict {
        let mut ledger = self.ledger.lock();
        let order = charge.order_id.clone();
        let entry = ledger
            .entry(charge.order_id)
            .or_insert_with(|| LedgerEntry {
                amount: charge.amount,
                verdict: if charge.amount <= self.args.limit {
                    Verdict::Approved
                } else {
                    Verdict::Declined
                },
                requests: 0,
            });

        entry.requests += 1;
        match entry.requests {
            1 => {
                tracing::info!(order, amount = %entry.amount, verdict = ?entry.verdict, "a new charge")
            }
            requests => tracing::info!(order, requests, "asked again, and not charged again"),
        }
        entry.verdict
    }
}
