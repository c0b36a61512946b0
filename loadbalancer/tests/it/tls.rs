//! TLS for connections to backends and from clients.
//!
//! A seed is a host and port from which the balancer discovers backends.

use std::net::SocketAddr;
use std::path::PathBuf;

use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_tls::{
    AllowedCertificates, Alpn, ClientFiles, ClientTls, Connector, FlagNames, Protocols,
    ServerFiles, ServerTls,
    testing::{CertAndKey, CertificateOptions, TestCa},
};
use loadbalancer::{Kind, Seed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{
    Fixture, GRPC_OK, TIMEOUT, TestBackend, full_body, get_request, test_settings,
};

/// The port of a seed whose URL has none.
const DEFAULT_PORT: u16 = 1;
/// The names of flags in error messages.
const FLAGS: FlagNames = FlagNames {
    cert: "--cert",
    key: "--key",
    ca: "--ca",
    client_auth: "",
};

/// With `trusted_ca`, clients need a certificate that this CA has signed.
fn server_tls(CertAndKey { cert, key }: CertAndKey, trusted_ca: Option<PathBuf>) -> ServerTls {
    ServerTls::load(ServerFiles {
        cert,
        key,
        trusted_ca,
        allowed: AllowedCertificates::default(),
        protocols: Protocols::default(),
        flags: FLAGS,
    })
    .unwrap()
}

/// Trusts `ca`, and presents `client_cert` if there is one.
fn client_tls(ca: &TestCa, client_cert: Option<CertAndKey>) -> ClientTls {
    let files = ClientFiles {
        ca: Some(ca.cert()),
        allowed: AllowedCertificates::default(),
        cert: client_cert.as_ref().map(|pair| pair.cert.clone()),
        key: client_cert.map(|pair| pair.key),
        insecure_skip_verify: false,
        flags: FLAGS,
    };
    ClientTls::load(files).unwrap()
}

/// Puts TLS in front of a backend.
async fn start_tls_proxy(backend: &TestBackend, tls: ServerTls) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let backend_addr = backend.addr;

    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let tls = tls.clone();
            tokio::spawn(async move {
                let Ok((mut inbound, _)) = tls.accept(stream).await else {
                    return;
                };
                let mut outbound = TcpStream::connect(backend_addr).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn certificates_of_backends_must_match_their_names() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let matching_cert = ca.issue(
        "good",
        CertificateOptions {
            host: Some("nodes"),
            ..CertificateOptions::default()
        },
    );
    let mismatched_cert = ca.issue(
        "other",
        CertificateOptions {
            host: Some("elsewhere"),
            ..CertificateOptions::default()
        },
    );
    let balancer_cert = ca.issue("balancer", CertificateOptions::default());

    let backend = TestBackend::echo("a").await;
    let wrong_host = TestBackend::echo("b").await;
    let matching_addr = start_tls_proxy(&backend, server_tls(matching_cert, Some(ca.cert()))).await;
    let mismatched_addr = start_tls_proxy(&wrong_host, server_tls(mismatched_cert, None)).await;

    let mut settings = test_settings();
    settings.backend_tls = Some(client_tls(&ca, Some(balancer_cert)));
    for pool in [&mut settings.nodes, &mut settings.web]
        .into_iter()
        .flatten()
    {
        pool.seeds = vec![Seed::parse("https://nodes", DEFAULT_PORT).unwrap()];
    }
    let fixture = Fixture::start(settings).await;
    fixture
        .resolver
        .set("nodes", [matching_addr, mismatched_addr]);

    for kind in [Kind::Node, Kind::Web] {
        fixture.wait_until_usable(kind, 1).await;
        fixture
            .wait_until(kind, "the reason", |pool| {
                let mismatched = pool
                    .backends
                    .iter()
                    .find(|snapshot| snapshot.address == mismatched_addr.to_string());
                mismatched
                    .is_some_and(|snapshot| format!("{snapshot:?}").contains("for another host"))
            })
            .await;
    }

    let reply = fixture
        .connect_http2()
        .await
        .call("/etcdserverpb.KV/Put", "x")
        .await;
    assert_eq!(
        (reply.status.as_str(), &reply.body[..]),
        (GRPC_OK, &b"a:x"[..])
    );
    assert_eq!(fixture.http1_body(Kind::Web, get_request("/")).await, "a:");
    assert_eq!(wrong_host.request_count(), 0);
}

#[tokio::test]
async fn tls_listener_serves_https_and_redirects_plain_http() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let backend = TestBackend::start(|request| async move {
        let proto = request.headers()["x-forwarded-proto"].clone();
        http::Response::new(full_body(proto.as_bytes().to_vec()))
    })
    .await;

    let mut settings = test_settings();
    let tls = server_tls(ca.issue("balancer", CertificateOptions::default()), None);
    settings.web.as_mut().unwrap().tls = Some(tls);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("apps", [backend.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    let url = format!("https://{}", fixture.addr(Kind::Web))
        .parse()
        .unwrap();
    let connector = |alpn| Connector {
        tls: Some(client_tls(&ca, None)),
        alpn,
        server_name: None,
    };
    let stream = connector(Alpn::Http1).connect(&url).await.unwrap();
    let (mut http1, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);

    let stream = connector(Alpn::Http2).connect(&url).await.unwrap();
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut http2, connection) = handshake.await.unwrap();
    tokio::spawn(connection);

    let request = http::Request::get("https://balancer.test/")
        .body(full_body(""))
        .unwrap();
    for response in [
        http1.send_request(get_request("/")).await.unwrap(),
        http2.send_request(request).await.unwrap(),
    ] {
        let version = response.version();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, "https", "{version:?}");
    }

    let (response, _) = fixture.send_http1(Kind::Web, get_request("/cart")).await;
    assert_eq!(response.status(), 308);
    assert_eq!(response.headers()["location"], "https://balancer.test/cart");
}

#[tokio::test]
async fn a_websocket_passes_with_tls_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    // The backend accepts the upgrade, and then echoes all bytes.
    let backend = TestBackend::start(|request| async move {
        tokio::spawn(async move {
            let socket = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
            let (mut reader, mut writer) = tokio::io::split(socket);
            tokio::io::copy(&mut reader, &mut writer).await.unwrap();
            writer.shutdown().await.unwrap();
        });
        let response = http::Response::builder()
            .status(101)
            .header("upgrade", "websocket");
        response.body(full_body("")).unwrap()
    })
    .await;

    let tls = server_tls(ca.issue("server", CertificateOptions::default()), None);
    let mut settings = test_settings();
    settings.backend_tls = Some(client_tls(&ca, None));
    let web = settings.web.as_mut().unwrap();
    let url = format!("https://{}", start_tls_proxy(&backend, tls.clone()).await);
    web.seeds = vec![Seed::parse(&url, DEFAULT_PORT).unwrap()];
    web.tls = Some(tls);
    let fixture = Fixture::start(settings).await;
    fixture.wait_until_usable(Kind::Web, 1).await;

    let stream = TcpStream::connect(fixture.addr(Kind::Web)).await.unwrap();
    let stream = client_tls(&ca, None)
        .connect(stream, "127.0.0.1", Alpn::Http1)
        .await;
    let (mut reader, mut writer) = tokio::io::split(stream.unwrap());

    let messages = "0123456789".repeat(100_000);
    // In `HANDSHAKE`, `|` stands for CRLF.
    let sent = crate::websocket::HANDSHAKE.replace('|', "\r\n") + &messages;
    let sending = async {
        writer.write_all(sent.as_bytes()).await?;
        writer.flush().await
    };
    let mut received = Vec::new();
    let receiving = async {
        while !received.ends_with(messages.as_bytes()) {
            assert_ne!(reader.read_buf(&mut received).await?, 0);
        }
        Ok(())
    };

    let echo = async { tokio::try_join!(sending, receiving) };
    tokio::time::timeout(TIMEOUT, echo).await.unwrap().unwrap();
    assert!(received.starts_with(b"HTTP/1.1 101 "));
}

#[test]
fn a_backend_certificate_must_not_name_a_user() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let pair = ca.issue(
        "root",
        CertificateOptions {
            common_name: "root",
            ..CertificateOptions::default()
        },
    );
    let args = loadbalancer::TlsArgs {
        backend_cacert: Some(ca.cert()),
        backend_cert: Some(pair.cert),
        backend_key: Some(pair.key),
        ..Default::default()
    };

    let no_seeds = [];
    let error = args.backends(&no_seeds, &no_seeds).unwrap_err().to_string();
    assert!(
        error.starts_with("--backend-cert ") && error.contains("the common name \"root\""),
        "{error}"
    );
}
