//! Serves the bytes of one file, as fast as axum can: `static_page ADDR:PORT FILE`.
//! `scripts/bench-web` uses it as a baseline.

use axum::{Router, body::Bytes, response::Html, routing::get};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, file] = &arguments[..] else {
        anyhow::bail!("expected ADDR:PORT and FILE");
    };

    let page = Bytes::from(std::fs::read(file)?);
    let router = Router::new().route("/", get(async move || Html(page.clone())));
    let listener = tokio::net::TcpListener::bind(address).await?;
    Ok(axum::serve(listener, router).await?)
}
