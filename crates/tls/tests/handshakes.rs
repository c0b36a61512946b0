//! Handshakes over real sockets: which clients and servers are accepted, and which errors the
//! others get.
//!
//! A `TestCa` is a test CA. It issues a `CertAndKey`: the files of a certificate and its key.
//! `CertificateOptions` lists the properties of that certificate, which by default is valid for
//! localhost, and for servers and clients.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use kv_tls::{
    AllowedCertificates, Alpn, AnyStream, ClientFiles, ClientTls, Connector, FlagNames,
    PeerCertificate, Protocols, RevocationFile, ServerFiles, ServerTls, Version, cipher_suite,
    internals::server_certificate_status,
    notify_on_first_byte,
    testing::{CertAndKey, CertificateOptions, TestCa, self_signed},
};
use rustls::{
    ClientConfig, HandshakeKind, RootCertStore, ServerConfig,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

const SERVER_FLAGS: FlagNames = FlagNames {
    cert: "--cert-file",
    key: "--key-file",
    ca: "--trusted-ca-file",
    client_auth: "--client-cert-auth",
};
const CLIENT_FLAGS: FlagNames = FlagNames {
    cert: "--cert",
    key: "--key",
    ca: "--cacert",
    client_auth: "",
};

/// The server's result: the client's certificate, or `None` if the server asks for none.
type AcceptResult = io::Result<Option<PeerCertificate>>;

/// Starts a server that accepts one connection and sends a greeting. Returns its address and task.
async fn spawn_server(tls: ServerTls) -> (String, JoinHandle<AcceptResult>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server_task = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let (mut stream, peer) = tls.accept(stream).await?;
        stream.write_all(b"hello").await?;
        stream.shutdown().await?;
        Ok(peer)
    });
    (address, server_task)
}

/// With a `trusted_ca`, the server requires client certificates.
fn server_files(pair: &CertAndKey, trusted_ca: Option<PathBuf>) -> ServerFiles {
    ServerFiles {
        cert: pair.cert.clone(),
        key: pair.key.clone(),
        trusted_ca,
        allowed: AllowedCertificates::default(),
        protocols: Protocols::default(),
        flags: SERVER_FLAGS,
    }
}

fn client_files(ca: &TestCa, pair: Option<&CertAndKey>) -> ClientFiles {
    ClientFiles {
        ca: Some(ca.cert()),
        allowed: AllowedCertificates::default(),
        cert: pair.map(|pair| pair.cert.clone()),
        key: pair.map(|pair| pair.key.clone()),
        insecure_skip_verify: false,
        flags: CLIENT_FLAGS,
    }
}

/// Connects a client. Returns the greeting or the error.
async fn fetch_greeting(address: &str, files: ClientFiles) -> Result<String, String> {
    let connector = Connector {
        tls: Some(ClientTls::load(files).unwrap()),
        alpn: Alpn::Http1,
        server_name: None,
    };
    let url = format!("https://{address}").parse().unwrap();
    let stream = connector
        .connect(&url)
        .await
        .map_err(|error| error.to_string())?;

    // With TLS 1.3, a client learns that it was rejected only at its first read.
    // `notify_on_first_byte` reports the result of that read.
    let (mut stream, first_read) = notify_on_first_byte(stream);
    let mut text = String::new();
    let read = stream.read_to_string(&mut text).await;
    first_read
        .await
        .unwrap()
        .map_err(|error| error.to_string())?;
    read.map(|_| text).map_err(|error| error.to_string())
}

struct Fixture {
    dir: TempDir,
    ca: TestCa,
    other_ca: TestCa,
    server: CertAndKey,
}

fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let other_ca = TestCa::new(dir.path(), "other-ca");
    let server = ca.issue("server", CertificateOptions::default());
    Fixture {
        dir,
        ca,
        other_ca,
        server,
    }
}

#[tokio::test]
async fn handshake_succeeds_with_and_without_a_client_certificate() {
    let Fixture {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = fixture();

    let (address, server_task) =
        spawn_server(ServerTls::load(server_files(&pair, None)).unwrap()).await;
    assert_eq!(
        fetch_greeting(&address, client_files(&ca, None))
            .await
            .unwrap(),
        "hello"
    );
    assert_eq!(server_task.await.unwrap().unwrap(), None);

    let alice = ca.issue(
        "alice",
        CertificateOptions {
            common_name: "alice",
            ..CertificateOptions::default()
        },
    );
    let (address, server_task) =
        spawn_server(ServerTls::load(server_files(&pair, Some(ca.cert()))).unwrap()).await;
    assert_eq!(
        fetch_greeting(&address, client_files(&ca, Some(&alice)))
            .await
            .unwrap(),
        "hello"
    );
    assert_eq!(
        &*server_task.await.unwrap().unwrap().unwrap().common_name,
        "alice"
    );
}

#[tokio::test]
async fn invalid_server_certificates_are_rejected() {
    let Fixture {
        dir: _dir,
        ca,
        other_ca,
        ..
    } = fixture();
    let expired = ca.issue(
        "expired",
        CertificateOptions {
            expired: true,
            ..CertificateOptions::default()
        },
    );
    let wrong_host = ca.issue(
        "elsewhere",
        CertificateOptions {
            host: Some("db.example"),
            ..CertificateOptions::default()
        },
    );
    let foreign = other_ca.issue("foreign", CertificateOptions::default());

    for (pair, expected) in [
        (&expired, "certificate has expired"),
        (&wrong_host, "for another host"),
        (&foreign, "not from a trusted CA"),
    ] {
        let (address, server_task) =
            spawn_server(ServerTls::load(server_files(pair, None)).unwrap()).await;
        let error = fetch_greeting(&address, client_files(&ca, None))
            .await
            .unwrap_err();
        assert!(
            error.starts_with("TLS: ") && error.contains(expected),
            "{error}"
        );
        server_task.await.unwrap().unwrap_err();

        // The same certificate is accepted by a client that skips the verification.
        let (address, server_task) =
            spawn_server(ServerTls::load(server_files(pair, None)).unwrap()).await;
        let insecure = ClientFiles {
            insecure_skip_verify: true,
            ..client_files(&ca, None)
        };
        assert_eq!(fetch_greeting(&address, insecure).await.unwrap(), "hello");
        server_task.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn invalid_client_certificates_are_rejected() {
    let Fixture {
        dir: _dir,
        ca,
        other_ca,
        server: pair,
    } = fixture();
    let expired = ca.issue(
        "expired",
        CertificateOptions {
            expired: true,
            ..CertificateOptions::default()
        },
    );
    let foreign = other_ca.issue("foreign", CertificateOptions::default());

    for (client, client_error, server_error) in [
        (
            None,
            "requires a client certificate",
            "presented no certificate",
        ),
        (
            Some(&expired),
            "our certificate has expired",
            "certificate has expired",
        ),
        (
            Some(&foreign),
            "does not trust the CA of our certificate",
            "not from a trusted CA",
        ),
    ] {
        let tls = ServerTls::load(server_files(&pair, Some(ca.cert()))).unwrap();
        let (address, server_task) = spawn_server(tls).await;
        let error = fetch_greeting(&address, client_files(&ca, client))
            .await
            .unwrap_err();
        assert!(error.contains(client_error), "{error}");
        let error = server_task.await.unwrap().unwrap_err().to_string();
        assert!(error.contains(server_error), "{error}");
    }
}

/// A certificate that is listed in the trusted file needs no CA, but must pass all other checks.
#[tokio::test]
async fn directly_trusted_certificate_needs_no_ca() {
    let Fixture { dir, ca, .. } = fixture();
    let make_self_signed = |name, spec| self_signed(dir.path(), name, spec);
    let valid = make_self_signed("good", CertificateOptions::default());
    let expired = make_self_signed(
        "expired",
        CertificateOptions {
            expired: true,
            ..CertificateOptions::default()
        },
    );
    let wrong_host = make_self_signed(
        "elsewhere",
        CertificateOptions {
            host: Some("db.example"),
            ..CertificateOptions::default()
        },
    );
    let other = make_self_signed("other", CertificateOptions::default());

    for (server_pair, trusted_by_client, client_pair, expected) in [
        (&valid, &valid, &valid, Ok("hello")),
        (&expired, &expired, &valid, Err("certificate has expired")),
        (&wrong_host, &wrong_host, &valid, Err("for another host")),
        (&other, &valid, &valid, Err("not from a trusted CA")),
        (&valid, &valid, &expired, Err("our certificate has expired")),
        (
            &valid,
            &valid,
            &other,
            Err("does not trust the CA of our certificate"),
        ),
    ] {
        // The server trusts the expired certificate too, so only its date can be the reason for an
        // error.
        let trusted_clients = dir.path().join("both.pem");
        let texts = [&valid, &expired].map(|pair| std::fs::read_to_string(&pair.cert).unwrap());
        std::fs::write(&trusted_clients, texts.concat()).unwrap();
        let tls = ServerTls::load(server_files(server_pair, Some(trusted_clients))).unwrap();
        let (address, server_task) = spawn_server(tls).await;

        let files = ClientFiles {
            ca: Some(trusted_by_client.cert.clone()),
            ..client_files(&ca, Some(client_pair))
        };
        let response = fetch_greeting(&address, files).await;
        match expected {
            Ok(text) => assert_eq!(response.as_deref(), Ok(text)),
            Err(part) => assert!(
                response.as_ref().is_err_and(|error| error.contains(part)),
                "{part}: {response:?}"
            ),
        }
        assert_eq!(server_task.await.unwrap().is_ok(), expected.is_ok());
    }
}

/// A listed certificate that is not a CA is trusted only for itself. Otherwise the owner of its key
/// could impersonate anyone.
#[tokio::test]
async fn a_trusted_certificate_that_is_not_a_ca_cannot_issue_others() {
    let Fixture {
        dir,
        ca,
        server: pair,
        ..
    } = fixture();
    let issued =
        TestCa::not_a_ca(dir.path(), "leaf").issue("issued", CertificateOptions::default());
    let leaf = dir.path().join("leaf.pem");

    let client = ClientFiles {
        ca: Some(leaf.clone()),
        ..client_files(&ca, None)
    };
    let (address, server_task) =
        spawn_server(ServerTls::load(server_files(&issued, None)).unwrap()).await;
    let error = fetch_greeting(&address, client).await.unwrap_err();
    assert!(error.contains("not from a trusted CA"), "{error}");
    server_task.await.unwrap().unwrap_err();

    let (address, server_task) =
        spawn_server(ServerTls::load(server_files(&pair, Some(leaf))).unwrap()).await;
    let error = fetch_greeting(&address, client_files(&ca, Some(&issued)))
        .await
        .unwrap_err();
    assert!(
        error.contains("does not trust the CA of our certificate"),
        "{error}"
    );
    server_task.await.unwrap().unwrap_err();
}

/// Certificates are public, so anyone can copy one.
#[tokio::test]
async fn trusted_certificate_is_rejected_without_its_key() {
    let Fixture {
        dir,
        ca,
        server: pair,
        ..
    } = fixture();
    let trusted = self_signed(dir.path(), "trusted", CertificateOptions::default());
    let attacker = self_signed(dir.path(), "thief", CertificateOptions::default());
    let provider = Arc::new(default_provider());
    let key = PrivateKeyDer::from_pem_file(&attacker.key).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let stolen_certificate = vec![CertificateDer::from_pem_file(&trusted.cert).unwrap()];
    let stolen_certificate = Arc::new(SingleCertAndKey::from(CertifiedKey::new(
        stolen_certificate,
        key,
    )));
    let trusting_client = ClientFiles {
        ca: Some(trusted.cert.clone()),
        ..client_files(&ca, None)
    };

    for version in [&TLS12, &TLS13] {
        // A server presents the stolen certificate.
        let config = ServerConfig::builder_with_provider(provider.clone());
        let config = config.with_protocol_versions(&[version]).unwrap();
        let config = config
            .with_no_client_auth()
            .with_cert_resolver(stolen_certificate.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let attacker_task = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            TlsAcceptor::from(Arc::new(config))
                .accept(stream)
                .await
                .is_ok()
        });
        let error = fetch_greeting(&address, trusting_client.clone())
            .await
            .unwrap_err();
        assert!(error.contains("BadSignature"), "{error}");
        assert!(!attacker_task.await.unwrap());

        // A client presents it.
        let tls = ServerTls::load(server_files(&pair, Some(trusted.cert.clone()))).unwrap();
        let (address, server_task) = spawn_server(tls).await;
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(ca.cert()).unwrap())
            .unwrap();
        let config = ClientConfig::builder_with_provider(provider.clone());
        let config = config.with_protocol_versions(&[version]).unwrap();
        let config = config
            .with_root_certificates(roots)
            .with_client_cert_resolver(stolen_certificate.clone());
        let stream = TcpStream::connect(&address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let _ = connector
            .connect("localhost".try_into().unwrap(), stream)
            .await;
        let error = server_task.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("BadSignature"), "{error}");
    }
}

/// A client that offers only other TLS versions or cipher suites is rejected.
#[tokio::test]
async fn only_chosen_versions_and_cipher_suites_are_accepted() {
    let Fixture {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = fixture();
    const AES: &str = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    const CHACHA: &str = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(ca.cert()).unwrap())
        .unwrap();

    let suite_by_name = |name| {
        let (suite, _is_supported) = cipher_suite(name).unwrap();
        suite
    };

    // The first three columns configure the server.
    for (min, max, suite, client_version, is_accepted) in [
        (Version::Tls12, Version::Tls13, None, &TLS12, true),
        (Version::Tls13, Version::Tls13, None, &TLS12, false),
        (Version::Tls13, Version::Tls13, None, &TLS13, true),
        (Version::Tls12, Version::Tls12, None, &TLS13, false),
        (Version::Tls12, Version::Tls13, Some(AES), &TLS12, false),
        (Version::Tls12, Version::Tls13, Some(CHACHA), &TLS12, true),
        (Version::Tls12, Version::Tls13, Some(AES), &TLS13, true),
    ] {
        let suites = suite.map(|name| vec![suite_by_name(name)]);
        let files = ServerFiles {
            protocols: Protocols { min, max, suites },
            ..server_files(&pair, None)
        };
        let (address, server_task) = spawn_server(ServerTls::load(files).unwrap()).await;

        // For TLS 1.2, the client offers only ChaCha20. The server's choice of suites does not
        // restrict TLS 1.3.
        let mut provider = default_provider();
        let chacha = suite_by_name(CHACHA);
        provider
            .cipher_suites
            .retain(|candidate| candidate.version() == &TLS13 || candidate.suite() == chacha);
        let config = ClientConfig::builder_with_provider(provider.into());
        let config = config.with_protocol_versions(&[client_version]).unwrap();
        let config = config
            .with_root_certificates(roots.clone())
            .with_no_client_auth();

        let stream = TcpStream::connect(&address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let connected = connector
            .connect("localhost".try_into().unwrap(), stream)
            .await;
        let actual = (connected.is_ok(), server_task.await.unwrap().is_ok());
        assert_eq!(
            actual,
            (is_accepted, is_accepted),
            "{min:?} to {max:?} with {suite:?}, client {client_version:?}"
        );
    }
}

#[tokio::test]
async fn the_newest_version_of_http_that_a_client_offers_is_chosen() {
    let Fixture {
        dir: _dir,
        ca,
        server,
        ..
    } = fixture();
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(ca.cert()).unwrap())
        .unwrap();

    for (offered, chosen) in [
        (&["http/1.0"][..], "http/1.0"),
        (&["http/1.0", "http/1.1"], "http/1.1"),
        (&["http/1.1", "h2"], "h2"),
    ] {
        let tls = ServerTls::load(server_files(&server, None)).unwrap();
        let (address, _server_task) = spawn_server(tls).await;
        let mut config = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        config.alpn_protocols = offered.iter().copied().map(Vec::from).collect();

        let socket = TcpStream::connect(address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect("localhost".try_into().unwrap(), socket);
        let (_, session) = stream.await.unwrap().into_inner();
        assert_eq!(session.alpn_protocol(), Some(chosen.as_bytes()));
    }
}

#[test]
fn cipher_suites_are_found_by_their_go_names() {
    let is_supported = |name| cipher_suite(name).map(|(_, is_supported)| is_supported);
    for name in [
        "TLS_AES_128_GCM_SHA256",
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    ] {
        assert_eq!(is_supported(name), Some(true), "{name}");
    }

    assert_eq!(is_supported("TLS_RSA_WITH_AES_128_CBC_SHA"), Some(false));
    assert_eq!(is_supported("AES"), None);
}

/// If clients and members share a CA, names distinguish them.
#[tokio::test]
async fn only_allowed_names_are_accepted() {
    let Fixture {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = fixture();
    let node = ca.issue(
        "node",
        CertificateOptions {
            common_name: "node",
            host: Some("node-1.example.com"),
            ..CertificateOptions::default()
        },
    );
    let allow_host = |host: &'static str| AllowedCertificates {
        hosts: vec![host.try_into().unwrap()],
        ..AllowedCertificates::default()
    };
    let allow_name = |name: &str| AllowedCertificates {
        common_names: vec!["other".to_owned(), name.to_owned()],
        ..AllowedCertificates::default()
    };

    for (allowed, is_accepted) in [
        (allow_name("node"), true),
        (allow_name("Node"), false),
        (allow_host("node-1.example.com"), true),
        (allow_host("node-2.example.com"), false),
    ] {
        let files = ServerFiles {
            allowed,
            ..server_files(&pair, Some(ca.cert()))
        };
        let (address, server_task) = spawn_server(ServerTls::load(files).unwrap()).await;
        let response = fetch_greeting(&address, client_files(&ca, Some(&node))).await;
        let server_result = server_task.await.unwrap();

        assert_eq!(
            (response.is_ok(), server_result.is_ok()),
            (is_accepted, is_accepted)
        );
        if let (Err(client_error), Err(server_error)) = (response, server_result) {
            assert!(
                client_error.contains("does not allow the names"),
                "{client_error}"
            );
            assert!(
                server_error
                    .to_string()
                    .contains("none of the allowed names"),
                "{server_error}"
            );
        }
    }

    // Clients check the names of servers in the same way.
    let (address, _server_task) =
        spawn_server(ServerTls::load(server_files(&pair, None)).unwrap()).await;
    let files = ClientFiles {
        allowed: allow_name("node"),
        ..client_files(&ca, None)
    };
    let error = fetch_greeting(&address, files).await.unwrap_err();
    assert!(error.contains("none of the allowed names"), "{error}");
}

#[tokio::test]
async fn plain_http_peer_is_rejected_with_a_reason() {
    let Fixture {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = fixture();

    // A plain HTTP client connects to a TLS server.
    let (address, server_task) =
        spawn_server(ServerTls::load(server_files(&pair, None)).unwrap()).await;
    let mut plain = TcpStream::connect(&address).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut response = String::new();
    plain.read_to_string(&mut response).await.unwrap();
    assert!(
        response.ends_with("Client sent an HTTP request to an HTTPS server.\n"),
        "{response}"
    );
    let error = server_task.await.unwrap().unwrap_err().to_string();
    assert_eq!(error, "the client does not speak TLS");

    // A TLS client connects to a plain HTTP server.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let plain_server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
    });
    let error = fetch_greeting(&address, client_files(&ca, None))
        .await
        .unwrap_err();
    assert_eq!(error, "TLS: the other side does not speak TLS");
    plain_server.await.unwrap();
}

/// A new revocation list is noticed while the server runs. Clients check servers in the same way.
#[tokio::test]
async fn revoked_certificates_are_rejected() {
    let Fixture {
        dir,
        ca,
        other_ca,
        server: pair,
    } = fixture();
    let [alice, bob] = ["alice", "bob"].map(|name| ca.issue(name, CertificateOptions::default()));
    let list = ca.revoke(&[&alice]);

    // Bob's certificate is also trusted itself, which does not help once it is revoked.
    let trusted = dir.path().join("trusted.pem");
    let texts = [&ca.cert(), &bob.cert, &other_ca.cert()]
        .map(|path| std::fs::read_to_string(path).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();
    let files_with_list = |list| ServerFiles {
        allowed: revocation_list(PathBuf::clone(list)),
        ..server_files(&pair, Some(trusted.clone()))
    };
    let tls = ServerTls::load(files_with_list(&list)).unwrap();
    // Returns the client's result and the server's result.
    let connect = async |client: &CertAndKey| {
        let (address, server_task) = spawn_server(tls.clone()).await;
        let response = fetch_greeting(&address, client_files(&ca, Some(client))).await;
        (response, server_task.await.unwrap())
    };

    let (client_error, server_error) = connect(&alice).await;
    let client_error = client_error.unwrap_err();
    let server_error = server_error.unwrap_err().to_string();
    assert!(
        client_error.contains("our certificate has been revoked"),
        "{client_error}"
    );
    assert!(
        server_error.contains("certificate has been revoked"),
        "{server_error}"
    );

    let (response, _) = connect(&bob).await;
    assert_eq!(response.unwrap(), "hello");
    let foreign = other_ca.issue("foreign", CertificateOptions::default());
    let (response, _) = connect(&foreign).await;
    assert_eq!(response.unwrap(), "hello", "its CA has no list");

    // This overwrites `list`. The server's certificate is added for the client's check below.
    ca.revoke(&[&alice, &bob, &pair]);
    let list_reloaded = async {
        while let (Ok(_greeting), _) = connect(&bob).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), list_reloaded)
        .await
        .unwrap();

    // A client with the same list rejects the server.
    let checking_client = ClientFiles {
        allowed: revocation_list(list.clone()),
        ..client_files(&ca, Some(&foreign))
    };
    let (address, _server_task) = spawn_server(tls.clone()).await;
    let error = fetch_greeting(&address, checking_client).await.unwrap_err();
    assert!(error.contains("certificate has been revoked"), "{error}");

    // A server refuses to load a list that another CA has signed in the name of a trusted one, or a
    // file that is not a list.
    let elsewhere = tempfile::tempdir().unwrap();
    let untrusted_list = TestCa::new(elsewhere.path(), "ca").revoke(&[]);
    for (list, expected) in [
        (
            &untrusted_list,
            "none of the trusted CAs has signed the revocation list of",
        ),
        (&ca.cert(), "no PEM revocation list found"),
    ] {
        let error = ServerTls::load(files_with_list(list))
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_revocation_list_does_not_lock_out_another_ca_of_the_same_name() {
    let old = fixture();
    let new = fixture();
    let trusted = old.dir.path().join("both.pem");
    let texts = [&old, &new].map(|fixture| std::fs::read(fixture.ca.cert()).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();

    let revoked = old.ca.issue("lost", CertificateOptions::default());
    let mut files = server_files(&old.server, Some(trusted));
    files.allowed.revoked = Some(RevocationFile {
        flag: "--client-crl-file",
        path: old.ca.revoke(&[&revoked]),
    });
    let tls = ServerTls::load(files).unwrap();

    for (client, expected) in [
        (&old.server, "hello"),
        (&new.server, "hello"),
        (&revoked, "revoked"),
    ] {
        let (address, _server_task) = spawn_server(tls.clone()).await;
        let (Ok(text) | Err(text)) =
            fetch_greeting(&address, client_files(&old.ca, Some(client))).await;
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn sessions_are_resumed_only_without_client_certificates() {
    let fixture = fixture();
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_file(fixture.ca.cert()).unwrap();
    roots.add(ca).unwrap();
    let chain = vec![CertificateDer::from_pem_file(&fixture.server.cert).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&fixture.server.key).unwrap();
    let config = ClientConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .unwrap();

    for (trusted, second_handshake) in [
        (None, HandshakeKind::Resumed),
        (Some(fixture.ca.cert()), HandshakeKind::Full),
    ] {
        let tls = ServerTls::load(server_files(&fixture.server, trusted)).unwrap();
        let client = TlsConnector::from(Arc::new(config.clone()));

        for expected in [HandshakeKind::Full, second_handshake] {
            let (address, _server_task) = spawn_server(tls.clone()).await;
            let socket = TcpStream::connect(address).await.unwrap();
            let mut stream = client
                .connect("localhost".try_into().unwrap(), socket)
                .await
                .unwrap();
            // With TLS 1.3, the session ticket arrives after the handshake and must be read.
            stream.read_to_end(&mut Vec::new()).await.unwrap();
            let (_socket, session) = stream.get_ref();
            assert_eq!(session.handshake_kind(), Some(expected));
        }
    }
}

/// Renewed files are used once both the certificate and the key have been replaced. Until then, the
/// server keeps the old pair.
#[tokio::test]
async fn renewed_files_are_reloaded() {
    let Fixture {
        dir,
        ca,
        server: pair,
        ..
    } = fixture();
    let client_tls = client_files(&ca, None);
    // This overwrites the files of `pair` with an expired certificate and its key.
    ca.issue(
        "server",
        CertificateOptions {
            expired: true,
            ..CertificateOptions::default()
        },
    );
    let tls = ServerTls::load(server_files(&pair, None)).unwrap();

    let renewed = ca.issue("renewed", CertificateOptions::default());
    std::fs::copy(&renewed.cert, dir.path().join("server.pem")).unwrap();
    let fails_with = async |expected: &str| {
        let (address, server_task) = spawn_server(tls.clone()).await;
        let response = fetch_greeting(&address, client_tls.clone()).await;
        let _ = server_task.await.unwrap();
        response.err().is_some_and(|error| error.contains(expected))
    };
    assert!(fails_with("expired").await, "the key is still the old one");

    std::fs::copy(&renewed.key, dir.path().join("server-key.pem")).unwrap();
    let renewal = async {
        while fails_with("expired").await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), renewal)
        .await
        .unwrap();

    let (address, _server_task) = spawn_server(tls.clone()).await;
    assert_eq!(fetch_greeting(&address, client_tls).await.unwrap(), "hello");
}

#[test]
fn errors_name_the_flag_and_the_file() {
    let Fixture {
        dir,
        ca,
        server: pair,
        ..
    } = fixture();
    let other = ca.issue("other", CertificateOptions::default());
    let garbage = dir.path().join("garbage");
    std::fs::write(&garbage, "no certificate").unwrap();
    let missing = dir.path().join("missing");

    let load_error = |cert: &PathBuf, key: &PathBuf, ca: Option<&PathBuf>| {
        let client_auth = false;
        let files = ServerFiles::of_flags(SERVER_FLAGS, Some(cert), Some(key), ca, client_auth)
            .unwrap()
            .unwrap();
        ServerTls::load(files).err().unwrap().to_string()
    };
    let display = |path: &PathBuf| path.display().to_string();
    let CertAndKey { cert, key } = &pair;

    assert_eq!(
        load_error(&missing, key, None),
        format!(
            "--cert-file {}: No such file or directory (os error 2)",
            display(&missing)
        )
    );
    assert_eq!(
        load_error(&garbage, key, None),
        format!(
            "--cert-file {}: no PEM certificate found",
            display(&garbage)
        )
    );
    assert_eq!(
        load_error(cert, &garbage, None),
        format!("--key-file {}: no PEM private key found", display(&garbage))
    );
    assert_eq!(
        load_error(cert, &other.key, None),
        format!(
            "--key-file {} is not the key of --cert-file {}",
            display(&other.key),
            display(cert)
        )
    );
    assert_eq!(
        load_error(cert, key, Some(&garbage)),
        format!(
            "--trusted-ca-file {}: no PEM certificate found",
            display(&garbage)
        )
    );

    // These combinations of flags are rejected before any file is read.
    let flags_error = |cert, key, client_auth| {
        let trusted_ca = None;
        ServerFiles::of_flags(SERVER_FLAGS, cert, key, trusted_ca, client_auth)
            .err()
            .unwrap()
            .to_string()
    };
    let client_auth = false;
    assert_eq!(
        flags_error(Some(cert), None, client_auth),
        "--cert-file needs --key-file"
    );
    assert_eq!(
        flags_error(None, Some(key), client_auth),
        "--key-file needs --cert-file"
    );
    let client_auth = true;
    assert_eq!(
        flags_error(Some(cert), Some(key), client_auth),
        "--client-cert-auth needs --trusted-ca-file, the trusted CAs of clients"
    );
}

fn revocation_list(path: PathBuf) -> AllowedCertificates {
    AllowedCertificates {
        revoked: Some(RevocationFile {
            flag: "--crl-file",
            path,
        }),
        ..AllowedCertificates::default()
    }
}

/// Opens a connection, and returns the server's end and the client's.
async fn open_connection(server: &ServerTls, client: ClientFiles) -> (AnyStream, AnyStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let outgoing = TcpStream::connect(listener.local_addr().unwrap()).await;
    let (incoming, _) = listener.accept().await.unwrap();
    let client = ClientTls::load(client).unwrap();
    let ((accepted, _), connected) = tokio::try_join!(
        server.accept(incoming),
        client.connect(outgoing.unwrap(), "localhost", Alpn::Http1)
    )
    .unwrap();
    (Box::new(accepted), Box::new(connected))
}

/// Waits until an idle connection fails, and checks that nothing can be sent on it either.
async fn assert_ended(stream: &mut AnyStream) {
    let read = tokio::time::timeout(Duration::from_secs(60), stream.read_u8()).await;
    let kind = read.unwrap().unwrap_err().kind();
    assert_eq!(kind, io::ErrorKind::ConnectionAborted);
    stream.write_all(b"secret").await.unwrap_err();
}

#[tokio::test]
async fn open_connections_end_when_their_certificate_is_no_longer_accepted() {
    let Fixture {
        dir,
        ca,
        other_ca,
        server,
    } = fixture();
    let [alice, bob] = ["alice", "bob"].map(|name| ca.issue(name, CertificateOptions::default()));
    let carol = other_ca.issue("carol", CertificateOptions::default());
    let trusted = dir.path().join("trusted.pem");
    let texts = [ca.cert(), other_ca.cert()].map(|path| std::fs::read_to_string(path).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();
    let allowed = revocation_list(ca.revoke(&[]));
    let tls = ServerTls::load(ServerFiles {
        allowed: allowed.clone(),
        ..server_files(&server, Some(trusted.clone()))
    })
    .unwrap();

    let (mut to_alice, _alice) = open_connection(&tls, client_files(&ca, Some(&alice))).await;
    let (mut to_bob, mut at_bob) = open_connection(&tls, client_files(&ca, Some(&bob))).await;
    let (mut to_carol, _carol) = open_connection(&tls, client_files(&ca, Some(&carol))).await;
    // Like a member, this client also checks the server against the list.
    let member = ClientFiles {
        allowed,
        ..client_files(&ca, Some(&bob))
    };
    let (_to_member, mut at_member) = open_connection(&tls, member).await;

    ca.revoke(&[&alice, &server]);
    std::fs::copy(ca.cert(), &trusted).unwrap();

    for stream in [&mut to_alice, &mut to_carol, &mut at_member] {
        assert_ended(stream).await;
    }
    to_bob.write_u8(7).await.unwrap();
    assert_eq!(at_bob.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn an_older_revocation_list_is_refused() {
    let fixture = fixture();
    let ca = &fixture.ca;
    let alice = ca.issue("alice", CertificateOptions::default());
    let older_list = std::fs::read(ca.revoke(&[])).unwrap();
    let path = ca.revoke(&[&alice]);
    let tls = ServerTls::load(ServerFiles {
        allowed: revocation_list(path.clone()),
        ..server_files(&fixture.server, Some(ca.cert()))
    })
    .unwrap();

    std::fs::write(path, older_list).unwrap();
    let refused = async {
        while !server_certificate_status(&tls)
            .failure
            .is_some_and(|reason| reason.contains("install that CA's latest list"))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), refused)
        .await
        .unwrap();

    let (address, _server_task) = spawn_server(tls).await;
    let error = fetch_greeting(&address, client_files(ca, Some(&alice))).await;
    assert!(error.unwrap_err().contains("revoked"));
}
