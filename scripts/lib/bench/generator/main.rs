//! Sends loads with the crate etcd-client and its default settings, as an application would.
//!
//! `quorate bench` shares its connection code with Quorate's nodes, so it may favour them. This
//! program accepts the arguments that `scripts/bench-etcd` passes to `quorate bench`, uses the same
//! keys, and prints the same JSON. Any failed request ends it with an error.

use std::{
    fs,
    num::ParseFloatError,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use clap::{Parser, ValueEnum};
use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, GetOptions, Identity, KvClient,
    TlsOptions, Txn, TxnOp,
};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Values are slices of one random buffer, which begin within this many bytes.
const VALUE_OFFSETS: usize = 1 << 20;

#[derive(Clone, Copy, ValueEnum)]
enum Workload {
    /// Write random keys
    Put,
    /// Read random keys
    Range,
    /// Read a random key, then write it if it is unchanged
    Update,
}

#[derive(Parser)]
struct Args {
    workload: Workload,
    /// Requests in flight at once
    #[arg(long)]
    clients: usize,
    /// Connections, spread over the endpoints
    #[arg(long, default_value_t = 10)]
    conns: usize,
    /// Stop after this many operations
    #[arg(long, required_unless_present = "duration")]
    total: Option<u64>,
    /// Stop after this many seconds, such as 1.5s
    #[arg(long, value_parser = parse_seconds)]
    duration: Option<Duration>,
    #[arg(long, default_value_t = 100_000)]
    key_count: u64,
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// Linearizable or serializable reads
    #[arg(long, default_value = "l", value_parser = ["l", "s"])]
    consistency: String,
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long, requires_all = ["cert", "key"])]
    cacert: Option<PathBuf>,
    #[arg(long)]
    cert: Option<PathBuf>,
    #[arg(long)]
    key: Option<PathBuf>,
    #[arg(long, value_name = "NAME:PASSWORD")]
    user: Option<String>,
    #[arg(short, value_parser = ["json"])]
    write_out: Option<String>,
}

fn parse_seconds(text: &str) -> Result<Duration, ParseFloatError> {
    let seconds = text.trim_end_matches('s').parse()?;
    Ok(Duration::from_secs_f64(seconds))
}

/// What all clients share.
struct Load {
    args: Args,
    random_bytes: Vec<u8>,
    started_at: Instant,
    started_count: AtomicU64,
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let args = Args::parse();
    let connections = connect(&args).await?;

    let mut random_bytes = vec![0; VALUE_OFFSETS + args.value_size];
    fastrand::fill(&mut random_bytes);
    let load = Arc::new(Load {
        args,
        random_bytes,
        started_at: Instant::now(),
        started_count: AtomicU64::new(0),
    });

    let clients: Vec<_> = (connections.iter().cycle().take(load.args.clients))
        .map(|connection| tokio::spawn(Arc::clone(&load).run_client(connection.kv_client())))
        .collect();
    let mut latencies = Vec::new();
    for client in clients {
        latencies.extend(client.await??);
    }

    println!("{}", report(load.started_at.elapsed(), latencies)?);
    Ok(())
}

async fn connect(args: &Args) -> Result<Vec<Client>, Error> {
    let mut options = ConnectOptions::new();
    if let (Some(ca), Some(cert), Some(key)) = (&args.cacert, &args.cert, &args.key) {
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(fs::read(ca)?))
            .identity(Identity::from_pem(fs::read(cert)?, fs::read(key)?));
        options = options.with_tls(tls);
    }
    if let Some(user) = &args.user {
        let (name, password) = user.split_once(':').ok_or("--user has no password")?;
        options = options.with_user(name, password);
    }

    let mut connections = Vec::new();
    let count = args.conns.min(args.clients);
    for endpoint in args.endpoints.iter().cycle().take(count) {
        let mut client = Client::connect([endpoint], Some(options.clone())).await?;
        // The library connects with the first request, which must not be measured.
        client.get(key(0), None).await?;
        connections.push(client);
    }
    Ok(connections)
}

impl Load {
    /// Runs one operation after another until the load is over, and returns their latencies.
    async fn run_client(self: Arc<Self>, mut kv: KvClient) -> Result<Vec<Duration>, Error> {
        let mut latencies = Vec::new();
        while self.may_start_operation() {
            let key = key(fastrand::u64(..self.args.key_count));
            let started_at = Instant::now();
            match self.args.workload {
                Workload::Put => drop(kv.put(key, self.random_value(), None).await?),
                Workload::Range => drop(kv.get(key, self.read_options()).await?),
                Workload::Update => while !self.try_update(&mut kv, &key).await? {},
            }
            latencies.push(started_at.elapsed());
        }
        Ok(latencies)
    }

    fn may_start_operation(&self) -> bool {
        let number = self.started_count.fetch_add(1, Ordering::Relaxed);
        let Args {
            total, duration, ..
        } = self.args;
        total.is_none_or(|total| number < total)
            && duration.is_none_or(|duration| self.started_at.elapsed() < duration)
    }

    /// Returns false if another client has written the key between the read and the write.
    async fn try_update(&self, kv: &mut KvClient, key: &str) -> Result<bool, Error> {
        let read = kv.get(key, None).await?;
        let revision = read.kvs().first().map_or(0, |kv| kv.mod_revision());

        let write = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, revision)])
            .and_then([TxnOp::put(key, self.random_value(), None)]);
        Ok(kv.txn(write).await?.succeeded())
    }

    fn read_options(&self) -> Option<GetOptions> {
        (self.args.consistency == "s").then(|| GetOptions::new().with_serializable())
    }

    fn random_value(&self) -> &[u8] {
        &self.random_bytes[fastrand::usize(..VALUE_OFFSETS)..][..self.args.value_size]
    }
}

fn key(number: u64) -> String {
    format!("quorate-bench/{number:018}")
}

fn report(elapsed: Duration, mut latencies: Vec<Duration>) -> Result<String, Error> {
    if latencies.is_empty() {
        return Err("no operation was started".into());
    }

    latencies.sort_unstable();
    let ops = latencies.len();
    let rate = ops as f64 / elapsed.as_secs_f64();
    let [p50, p99] = [50, 99].map(|percent| latencies[ops * percent / 100].as_secs_f64() * 1e3);
    let row = format!(r#"{{"ops":{ops},"ops_per_s":{rate},"p50_ms":{p50},"p99_ms":{p99}}}"#);
    Ok(format!(r#"{{"rows":[{row}],"errors":{{}}}}"#))
}
