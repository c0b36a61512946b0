//! A real S3 server for an archive: MinIO, on the loopback address.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kv_process::child::{KILL_WITH_PARENT_PREFIX, Program, Restartable, Signal};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const BUCKET: &str = "quorate";
const USER: &str = "quorate";
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running server with one bucket. It is killed when this is dropped.
pub struct Minio {
    process: Restartable,
    address: String,
    password: String,
}

impl Minio {
    /// Starts the program with its files in a directory, and waits until it serves requests.
    ///
    /// # Errors
    /// If it does not start.
    pub async fn start(binary: &Path, dir: &Path, log: &Path) -> anyhow::Result<Minio> {
        let port_count = 1;
        let address = format!("127.0.0.1:{}", kv_process::ports::reserve(port_count)?);
        let password = format!("{:032x}", rand::random::<u128>());

        let subdir = |name: &str| dir.join(name).display().to_string();
        let arguments = [
            "server",
            "--quiet",
            "--address",
            &address,
            "--certs-dir",
            &subdir("certs"),
            &subdir("objects"),
        ];
        let environment = [
            ("MINIO_ROOT_USER", USER),
            ("MINIO_ROOT_PASSWORD", &password),
            // By default, MinIO checks for updates online and opens a port for its console.
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
        ];

        let program = Program {
            // A wrapper command with which the kernel kills MinIO when the starting thread ends.
            prefix: KILL_WITH_PARENT_PREFIX.map(str::to_owned).into(),
            binary: binary.to_owned(),
            arguments: arguments.map(str::to_owned).into(),
            environment: to_owned_pairs(environment),
        };
        let mut process = Restartable {
            program,
            log: log.to_owned(),
            running: None,
        };
        process.start()?;

        let started = Instant::now();
        while !is_ready(&address).await.unwrap_or(false) {
            if let Some(status) = process.exit_status()? {
                bail!("MinIO exited ({status}); its log is {}", log.display());
            }
            ensure!(
                started.elapsed() < READY_TIMEOUT,
                "MinIO is not ready; its log is {}",
                log.display()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // With a single drive, MinIO treats a directory as a bucket. Creating the bucket through
        // the S3 API would need a signed request.
        std::fs::create_dir(dir.join("objects").join(BUCKET)).context("cannot create a bucket")?;
        Ok(Minio {
            process,
            address,
            password,
        })
    }

    /// The `s3://` URL of the path `name` in the bucket.
    pub fn url(&self, name: &str) -> String {
        format!("s3://{BUCKET}/{name}")
    }

    /// The environment variables that point an S3 client at this server, overriding the user's own.
    pub fn variables(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.address);
        to_owned_pairs([
            ("AWS_ENDPOINT_URL", &endpoint),
            // Set as well, because the user's value would take precedence over the previous one.
            ("AWS_ENDPOINT_URL_S3", &endpoint),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", USER),
            ("AWS_SECRET_ACCESS_KEY", &self.password),
            ("NO_PROXY", "127.0.0.1"),
        ])
    }

    /// Pauses the server with SIGSTOP, or continues it with SIGCONT. Requests that arrive during
    /// the pause are executed afterwards.
    ///
    /// # Errors
    /// If it is not running.
    pub fn set_paused(&self, is_paused: bool) -> anyhow::Result<()> {
        let running = self
            .process
            .running
            .as_ref()
            .context("MinIO is not running")?;
        Ok(running.signal(if is_paused {
            Signal::STOP
        } else {
            Signal::CONT
        })?)
    }
}

fn to_owned_pairs<const N: usize>(variables: [(&str, &str); N]) -> Vec<(String, String)> {
    variables
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

async fn is_ready(address: &str) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let mut status = [0; "HTTP/1.0 200".len()];
    stream
        .write_all(b"GET /minio/health/cluster HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
        .await?;
    tokio::time::timeout(READY_TIMEOUT, stream.read_exact(&mut status)).await??;
    Ok(status.ends_with(b" 200"))
}
