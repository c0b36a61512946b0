//! Handshakes over real sockets: which clients and servers are accepted, and which errors the
//! others get.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use kv_tls::{
    Allowed, Alpn, ClientFiles, ClientTls, Connector, Flags, PeerCertificate, Protocols,
    RevocationFile, ServerFiles, ServerTls, Version, cipher_suite, heard,
    testing::{Authority, Pair, Wanted, self_signed},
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

const SERVER: Flags = Flags {
    cert: "--cert-file",
    key: "--key-file",
    ca: "--trusted-ca-file",
    client_auth: "--client-cert-auth",
};
const CLIENT: Flags = Flags {
    cert: "--cert",
    key: "--key",
    ca: "--cacert",
    client_auth: "",
};

type Accepted = io::Result<Option<PeerCertificate>>;

/// Accepts one connection and sends a greeting.
async fn server(tls: ServerTls) -> (String, JoinHandle<Accepted>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let accepted = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let (mut stream, peer) = tls.accept(stream).await?;
        stream.write_all(b"hello").await?;
        stream.shutdown().await?;
        Ok(peer)
    });
    (address, accepted)
}

fn server_files(pair: &Pair, trusted_ca: Option<PathBuf>) -> ServerFiles {
    ServerFiles {
        cert: pair.cert.clone(),
        key: pair.key.clone(),
        trusted_ca,
        allowed: Allowed::default(),
        protocols: Protocols::default(),
        flags: SERVER,
    }
}

fn client_files(ca: &Authority, pair: Option<&Pair>) -> ClientFiles {
    ClientFiles {
        ca: Some(ca.cert()),
        allowed: Allowed::default(),
        cert: pair.map(|pair| pair.cert.clone()),
        key: pair.map(|pair| pair.key.clone()),
        insecure_skip_verify: false,
        flags: CLIENT,
    }
}

/// Connects a client. Returns the greeting or the error.
async fn greeting(address: &str, files: ClientFiles) -> Result<String, String> {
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
    let (mut stream, first) = heard(stream);
    let mut text = String::new();
    let read = stream.read_to_string(&mut text).await;
    first.await.unwrap().map_err(|error| error.to_string())?;
    read.map(|_| text).map_err(|error| error.to_string())
}

struct World {
    dir: TempDir,
    ca: Authority,
    other_ca: Authority,
    server: Pair,
}

fn world() -> World {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let other_ca = Authority::new(dir.path(), "other-ca");
    let server = ca.issue("server", Wanted::default());
    World {
        dir,
        ca,
        other_ca,
        server,
    }
}

#[tokio::test]
async fn a_client_without_and_with_a_certificate() {
    let World {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = world();
    let (address, accepted) = server(ServerTls::load(server_files(&pair, None)).unwrap()).await;
    assert_eq!(
        greeting(&address, client_files(&ca, None)).await.unwrap(),
        "hello"
    );
    assert_eq!(accepted.await.unwrap().unwrap(), None);

    let alice = ca.issue(
        "alice",
        Wanted {
            common_name: "alice",
            ..Wanted::default()
        },
    );
    let (address, accepted) =
        server(ServerTls::load(server_files(&pair, Some(ca.cert()))).unwrap()).await;
    assert_eq!(
        greeting(&address, client_files(&ca, Some(&alice)))
            .await
            .unwrap(),
        "hello"
    );
    assert_eq!(
        &*accepted.await.unwrap().unwrap().unwrap().common_name,
        "alice"
    );
}

#[tokio::test]
async fn servers_that_are_not_who_they_should_be() {
    let World {
        dir: _dir,
        ca,
        other_ca,
        ..
    } = world();
    let expired = ca.issue(
        "expired",
        Wanted {
            expired: true,
            ..Wanted::default()
        },
    );
    let elsewhere = ca.issue(
        "elsewhere",
        Wanted {
            host: Some("db.example"),
            ..Wanted::default()
        },
    );
    let foreign = other_ca.issue("foreign", Wanted::default());
    for (pair, expected) in [
        (&expired, "certificate has expired"),
        (&elsewhere, "for another host"),
        (&foreign, "not from a trusted CA"),
    ] {
        let (address, accepted) = server(ServerTls::load(server_files(pair, None)).unwrap()).await;
        let error = greeting(&address, client_files(&ca, None))
            .await
            .unwrap_err();
        assert!(
            error.starts_with("TLS: ") && error.contains(expected),
            "{error}"
        );
        accepted.await.unwrap().unwrap_err();

        let (address, accepted) = server(ServerTls::load(server_files(pair, None)).unwrap()).await;
        let insecure = ClientFiles {
            insecure_skip_verify: true,
            ..client_files(&ca, None)
        };
        assert_eq!(greeting(&address, insecure).await.unwrap(), "hello");
        accepted.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn clients_that_are_not_who_they_should_be() {
    let World {
        dir: _dir,
        ca,
        other_ca,
        server: pair,
    } = world();
    let expired = ca.issue(
        "expired",
        Wanted {
            expired: true,
            ..Wanted::default()
        },
    );
    let foreign = other_ca.issue("foreign", Wanted::default());
    for (client, client_error, logged) in [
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
        let (address, accepted) = server(tls).await;
        let error = greeting(&address, client_files(&ca, client))
            .await
            .unwrap_err();
        assert!(error.contains(client_error), "{error}");
        let error = accepted.await.unwrap().unwrap_err().to_string();
        assert!(error.contains(logged), "{error}");
    }
}

/// A certificate that is listed in the trusted file needs no CA, but must pass all other checks.
#[tokio::test]
async fn a_certificate_that_is_trusted_itself() {
    let World { dir, ca, .. } = world();
    let make = |name, wanted| self_signed(dir.path(), name, wanted);
    let good = make("good", Wanted::default());
    let expired = make(
        "expired",
        Wanted {
            expired: true,
            ..Wanted::default()
        },
    );
    let elsewhere = make(
        "elsewhere",
        Wanted {
            host: Some("db.example"),
            ..Wanted::default()
        },
    );
    let other = make("other", Wanted::default());
    for (server_pair, trusted, client_pair, expected) in [
        (&good, &good, &good, Ok("hello")),
        (&expired, &expired, &good, Err("certificate has expired")),
        (&elsewhere, &elsewhere, &good, Err("for another host")),
        (&other, &good, &good, Err("not from a trusted CA")),
        (&good, &good, &expired, Err("our certificate has expired")),
        (
            &good,
            &good,
            &other,
            Err("does not trust the CA of our certificate"),
        ),
    ] {
        // The server trusts the expired certificate too, so only its date can be the reason for an
        // error.
        let both = dir.path().join("both.pem");
        let texts = [&good, &expired].map(|pair| std::fs::read_to_string(&pair.cert).unwrap());
        std::fs::write(&both, texts.concat()).unwrap();
        let tls = ServerTls::load(server_files(server_pair, Some(both))).unwrap();
        let (address, accepted) = server(tls).await;
        let files = ClientFiles {
            ca: Some(trusted.cert.clone()),
            ..client_files(&ca, Some(client_pair))
        };
        let answer = greeting(&address, files).await;
        match expected {
            Ok(text) => assert_eq!(answer.as_deref(), Ok(text)),
            Err(part) => assert!(
                answer.as_ref().is_err_and(|error| error.contains(part)),
                "{part}: {answer:?}"
            ),
        }
        assert_eq!(accepted.await.unwrap().is_ok(), expected.is_ok());
    }
}

/// A listed certificate that is not a CA is trusted only for itself. Otherwise the owner of its key
/// could impersonate anyone.
#[tokio::test]
async fn a_trusted_certificate_that_is_not_a_ca_cannot_issue_others() {
    let World {
        dir,
        ca,
        server: pair,
        ..
    } = world();
    let issued = Authority::not_a_ca(dir.path(), "leaf").issue("issued", Wanted::default());
    let leaf = dir.path().join("leaf.pem");
    let client = ClientFiles {
        ca: Some(leaf.clone()),
        ..client_files(&ca, None)
    };
    let (address, accepted) = server(ServerTls::load(server_files(&issued, None)).unwrap()).await;
    let error = greeting(&address, client).await.unwrap_err();
    assert!(error.contains("not from a trusted CA"), "{error}");
    accepted.await.unwrap().unwrap_err();

    let (address, accepted) =
        server(ServerTls::load(server_files(&pair, Some(leaf))).unwrap()).await;
    let error = greeting(&address, client_files(&ca, Some(&issued)))
        .await
        .unwrap_err();
    assert!(
        error.contains("does not trust the CA of our certificate"),
        "{error}"
    );
    accepted.await.unwrap().unwrap_err();
}

/// Certificates are public, so anyone can copy one.
#[tokio::test]
async fn a_trusted_certificate_is_of_no_use_without_its_key() {
    let World {
        dir,
        ca,
        server: pair,
        ..
    } = world();
    let trusted = self_signed(dir.path(), "trusted", Wanted::default());
    let thief = self_signed(dir.path(), "thief", Wanted::default());
    let provider = Arc::new(default_provider());
    let key = PrivateKeyDer::from_pem_file(&thief.key).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let copy = vec![CertificateDer::from_pem_file(&trusted.cert).unwrap()];
    let copy = Arc::new(SingleCertAndKey::from(CertifiedKey::new(copy, key)));
    let trusting = ClientFiles {
        ca: Some(trusted.cert.clone()),
        ..client_files(&ca, None)
    };
    for version in [&TLS12, &TLS13] {
        let config = ServerConfig::builder_with_provider(provider.clone());
        let config = config.with_protocol_versions(&[version]).unwrap();
        let config = config
            .with_no_client_auth()
            .with_cert_resolver(copy.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let accepting = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            TlsAcceptor::from(Arc::new(config))
                .accept(stream)
                .await
                .is_ok()
        });
        let error = greeting(&address, trusting.clone()).await.unwrap_err();
        assert!(error.contains("BadSignature"), "{error}");
        assert!(!accepting.await.unwrap());

        let tls = ServerTls::load(server_files(&pair, Some(trusted.cert.clone()))).unwrap();
        let (address, accepted) = server(tls).await;
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(ca.cert()).unwrap())
            .unwrap();
        let config = ClientConfig::builder_with_provider(provider.clone());
        let config = config.with_protocol_versions(&[version]).unwrap();
        let config = config
            .with_root_certificates(roots)
            .with_client_cert_resolver(copy.clone());
        let stream = TcpStream::connect(&address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let _ = connector
            .connect("localhost".try_into().unwrap(), stream)
            .await;
        let error = accepted.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("BadSignature"), "{error}");
    }
}

/// A client that offers only other TLS versions or cipher suites is rejected.
#[tokio::test]
async fn only_chosen_versions_and_cipher_suites_are_accepted() {
    let World {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = world();
    const AES: &str = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    const CHACHA: &str = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(ca.cert()).unwrap())
        .unwrap();
    for (min, max, suite, client, expected) in [
        (Version::Tls12, Version::Tls13, None, &TLS12, true),
        (Version::Tls13, Version::Tls13, None, &TLS12, false),
        (Version::Tls13, Version::Tls13, None, &TLS13, true),
        (Version::Tls12, Version::Tls12, None, &TLS13, false),
        (Version::Tls12, Version::Tls13, Some(AES), &TLS12, false),
        (Version::Tls12, Version::Tls13, Some(CHACHA), &TLS12, true),
        (Version::Tls12, Version::Tls13, Some(AES), &TLS13, true),
    ] {
        let suites = suite.map(|name| vec![cipher_suite(name).unwrap().0]);
        let files = ServerFiles {
            protocols: Protocols { min, max, suites },
            ..server_files(&pair, None)
        };
        let (address, accepted) = server(ServerTls::load(files).unwrap()).await;
        let mut provider = default_provider();
        let chacha = cipher_suite(CHACHA).unwrap().0;
        provider
            .cipher_suites
            .retain(|own| own.version() == &TLS13 || own.suite() == chacha);
        let config = ClientConfig::builder_with_provider(provider.into());
        let config = config.with_protocol_versions(&[client]).unwrap();
        let config = config
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let stream = TcpStream::connect(&address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(config));
        let connected = connector
            .connect("localhost".try_into().unwrap(), stream)
            .await;
        let found = (connected.is_ok(), accepted.await.unwrap().is_ok());
        assert_eq!(
            found,
            (expected, expected),
            "{min:?} to {max:?} with {suite:?}, client {client:?}"
        );
    }
}

#[test]
fn cipher_suites_have_the_names_of_go() {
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
async fn only_allowed_names_are_let_in() {
    let World {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = world();
    let node = ca.issue(
        "node",
        Wanted {
            common_name: "node",
            host: Some("node-1.example.com"),
            ..Wanted::default()
        },
    );
    let hosts = |host: &'static str| Allowed {
        hosts: vec![host.try_into().unwrap()],
        ..Allowed::default()
    };
    let names = |name: &str| Allowed {
        common_names: vec!["other".to_owned(), name.to_owned()],
        ..Allowed::default()
    };
    for (allowed, is_let_in) in [
        (names("node"), true),
        (names("Node"), false),
        (hosts("node-1.example.com"), true),
        (hosts("node-2.example.com"), false),
    ] {
        let files = ServerFiles {
            allowed,
            ..server_files(&pair, Some(ca.cert()))
        };
        let (address, accepted) = server(ServerTls::load(files).unwrap()).await;
        let answer = greeting(&address, client_files(&ca, Some(&node))).await;
        let accepted = accepted.await.unwrap();
        assert_eq!((answer.is_ok(), accepted.is_ok()), (is_let_in, is_let_in));
        if let (Err(client_error), Err(logged)) = (answer, accepted) {
            assert!(
                client_error.contains("does not allow the names"),
                "{client_error}"
            );
            assert!(
                logged.to_string().contains("none of the allowed names"),
                "{logged}"
            );
        }
    }
    // Clients check the names of servers in the same way.
    let (address, _accepted) = server(ServerTls::load(server_files(&pair, None)).unwrap()).await;
    let files = ClientFiles {
        allowed: names("node"),
        ..client_files(&ca, None)
    };
    let error = greeting(&address, files).await.unwrap_err();
    assert!(error.contains("none of the allowed names"), "{error}");
}

#[tokio::test]
async fn plain_http_and_tls_do_not_mix() {
    let World {
        dir: _dir,
        ca,
        server: pair,
        ..
    } = world();
    let (address, accepted) = server(ServerTls::load(server_files(&pair, None)).unwrap()).await;
    let mut plain = TcpStream::connect(&address).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    plain.read_to_string(&mut answer).await.unwrap();
    assert!(
        answer.ends_with("Client sent an HTTP request to an HTTPS server.\n"),
        "{answer}"
    );
    let error = accepted.await.unwrap().unwrap_err().to_string();
    assert_eq!(error, "the client does not speak TLS");

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let answered = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream
            .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            .await
            .unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
    });
    let error = greeting(&address, client_files(&ca, None))
        .await
        .unwrap_err();
    assert_eq!(error, "TLS: the other side does not speak TLS");
    answered.await.unwrap();
}

/// A new revocation list is noticed while the server runs. Clients check servers in the same way.
#[tokio::test]
async fn revoked_certificates_are_rejected() {
    let World {
        dir,
        ca,
        other_ca,
        server: pair,
    } = world();
    let [alice, bob] = ["alice", "bob"].map(|name| ca.issue(name, Wanted::default()));
    let list = ca.revoke(&[&alice]);
    let revoked = |path: &PathBuf| Allowed {
        revoked: Some(RevocationFile {
            flag: "--client-crl-file",
            path: path.clone(),
        }),
        ..Allowed::default()
    };
    // Bob's certificate is also trusted itself, which does not help once it is revoked.
    let trusted = dir.path().join("trusted.pem");
    let texts = [&ca.cert(), &bob.cert, &other_ca.cert()]
        .map(|path| std::fs::read_to_string(path).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();
    let files = |list| ServerFiles {
        allowed: revoked(list),
        ..server_files(&pair, Some(trusted.clone()))
    };
    let tls = ServerTls::load(files(&list)).unwrap();
    let connect = async |client: &Pair| {
        let (address, accepted) = server(tls.clone()).await;
        let answer = greeting(&address, client_files(&ca, Some(client))).await;
        (answer, accepted.await.unwrap())
    };
    let (client_error, logged) = connect(&alice).await;
    let client_error = client_error.unwrap_err();
    let logged = logged.unwrap_err().to_string();
    assert!(
        client_error.contains("our certificate has been revoked"),
        "{client_error}"
    );
    assert!(logged.contains("certificate has been revoked"), "{logged}");
    assert_eq!(connect(&bob).await.0.unwrap(), "hello");
    let foreign = other_ca.issue("foreign", Wanted::default());
    assert_eq!(
        connect(&foreign).await.0.unwrap(),
        "hello",
        "its CA has no list"
    );

    ca.revoke(&[&alice, &bob, &pair]);
    let noticed = async {
        while connect(&bob).await.0.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), noticed)
        .await
        .unwrap();
    let careful = ClientFiles {
        allowed: revoked(&list),
        ..client_files(&ca, Some(&foreign))
    };
    let (address, _accepted) = server(tls.clone()).await;
    let error = greeting(&address, careful).await.unwrap_err();
    assert!(error.contains("certificate has been revoked"), "{error}");

    let stranger = Authority::new(dir.path(), "stranger").revoke(&[]);
    for (list, expected) in [
        (
            &stranger,
            "none of the trusted CAs has signed the revocation list of",
        ),
        (&ca.cert(), "no PEM revocation list found"),
    ] {
        let error = ServerTls::load(files(list)).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_revocation_list_does_not_lock_out_another_ca_of_the_same_name() {
    let (old, new) = (world(), world());
    let trusted = old.dir.path().join("both.pem");
    let texts = [&old, &new].map(|world| std::fs::read(world.ca.cert()).unwrap());
    std::fs::write(&trusted, texts.concat()).unwrap();

    let lost = old.ca.issue("lost", Wanted::default());
    let mut files = server_files(&old.server, Some(trusted));
    files.allowed.revoked = Some(RevocationFile {
        flag: "--client-crl-file",
        path: old.ca.revoke(&[&lost]),
    });
    let tls = ServerTls::load(files).unwrap();

    for (client, expected) in [
        (&old.server, "hello"),
        (&new.server, "hello"),
        (&lost, "revoked"),
    ] {
        let (address, _accepted) = server(tls.clone()).await;
        let (Ok(text) | Err(text)) = greeting(&address, client_files(&old.ca, Some(client))).await;
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn sessions_are_resumed_only_without_client_certificates() {
    let world = world();
    for (trusted, second) in [
        (None, HandshakeKind::Resumed),
        (Some(world.ca.cert()), HandshakeKind::Full),
    ] {
        let tls = ServerTls::load(server_files(&world.server, trusted)).unwrap();
        let client = ClientTls::load(client_files(&world.ca, Some(&world.server))).unwrap();

        for expected in [HandshakeKind::Full, second] {
            let (address, _accepted) = server(tls.clone()).await;
            let socket = TcpStream::connect(address).await.unwrap();
            let mut stream = client
                .connect(socket, "localhost", Alpn::Http1)
                .await
                .unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
            assert_eq!(stream.get_ref().1.handshake_kind(), Some(expected));
        }
    }
}

/// Renewed files are used once both the certificate and the key are there. One of them alone does
/// no harm.
#[tokio::test]
async fn renewed_files_are_read_again() {
    let World {
        dir,
        ca,
        server: pair,
        ..
    } = world();
    let client_tls = client_files(&ca, None);
    ca.issue(
        "server",
        Wanted {
            expired: true,
            ..Wanted::default()
        },
    );
    let tls = ServerTls::load(server_files(&pair, None)).unwrap();
    let renewed = ca.issue("renewed", Wanted::default());
    std::fs::copy(&renewed.cert, dir.path().join("server.pem")).unwrap();
    let refused = async |expected: &str| {
        let (address, accepted) = server(tls.clone()).await;
        let answer = greeting(&address, client_tls.clone()).await;
        let _ = accepted.await.unwrap();
        answer.err().is_some_and(|error| error.contains(expected))
    };
    assert!(refused("expired").await, "the key is still the old one");
    std::fs::copy(&renewed.key, dir.path().join("server-key.pem")).unwrap();
    let renewal = async {
        while refused("expired").await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), renewal)
        .await
        .unwrap();
    let (address, _accepted) = server(tls.clone()).await;
    assert_eq!(greeting(&address, client_tls).await.unwrap(), "hello");
}

#[test]
fn errors_name_the_flag_and_the_file() {
    let World {
        dir,
        ca,
        server: pair,
        ..
    } = world();
    let other = ca.issue("other", Wanted::default());
    let garbage = dir.path().join("garbage");
    std::fs::write(&garbage, "no certificate").unwrap();
    let missing = dir.path().join("missing");
    let error_of = |cert: &PathBuf, key: &PathBuf, ca: Option<&PathBuf>| {
        let files = ServerFiles::of_flags(SERVER, Some(cert), Some(key), ca, false)
            .unwrap()
            .unwrap();
        ServerTls::load(files).err().unwrap().to_string()
    };
    let shown = |path: &PathBuf| path.display().to_string();
    let Pair { cert, key } = &pair;
    assert_eq!(
        error_of(&missing, key, None),
        format!(
            "--cert-file {}: No such file or directory (os error 2)",
            shown(&missing)
        )
    );
    assert_eq!(
        error_of(&garbage, key, None),
        format!("--cert-file {}: no PEM certificate found", shown(&garbage))
    );
    assert_eq!(
        error_of(cert, &garbage, None),
        format!("--key-file {}: no PEM key found", shown(&garbage))
    );
    assert_eq!(
        error_of(cert, &other.key, None),
        format!(
            "--key-file {} is not the key of --cert-file {}",
            shown(&other.key),
            shown(cert)
        )
    );
    assert_eq!(
        error_of(cert, key, Some(&garbage)),
        format!(
            "--trusted-ca-file {}: no PEM certificate found",
            shown(&garbage)
        )
    );
    let of_flags = |cert, key, ca, auth| {
        ServerFiles::of_flags(SERVER, cert, key, ca, auth)
            .err()
            .unwrap()
            .to_string()
    };
    assert_eq!(
        of_flags(Some(cert), None, None, false),
        "--cert-file needs --key-file"
    );
    assert_eq!(
        of_flags(None, Some(key), None, false),
        "--key-file needs --cert-file"
    );
    assert_eq!(
        of_flags(Some(cert), Some(key), None, true),
        "--client-cert-auth needs --trusted-ca-file, the trusted CAs of clients"
    );
}
