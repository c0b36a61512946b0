//! TLS: which servers and clients are accepted, and the errors if they are not. A write that is
//! rejected because of a certificate was certainly not executed.

use std::path::Path;
use std::process::Output;

use futures::future::join_all;
use kv_client::{Client, Config, Error, Tls};
use kv_proto::etcdserverpb::PutRequest;
use kv_tls::{
    AllowedCertificates, FlagNames, Protocols, ServerFiles, ServerTls,
    testing::{CertAndKey, CertificateOptions, TestCa},
};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::support::ScriptedServer;

/// The names by which the server's error messages refer to its files.
const FLAG_NAMES: FlagNames = FlagNames {
    cert: "--cert-file",
    key: "--key-file",
    ca: "--trusted-ca-file",
    client_auth: "",
};

struct TlsFixture {
    dir: TempDir,
    ca: TestCa,
    server: ScriptedServer,
    /// The address of the server behind TLS, which requires client certificates.
    address: String,
}

impl TlsFixture {
    /// Starts the server. The default options give it a certificate for localhost.
    async fn new(cert_options: CertificateOptions<'_>) -> TlsFixture {
        let dir = tempfile::tempdir().unwrap();
        let ca = TestCa::new(dir.path(), "ca");
        let CertAndKey { cert, key } = ca.issue("server", cert_options);
        let files = ServerFiles {
            cert,
            key,
            trusted_ca: Some(ca.cert()),
            allowed: AllowedCertificates::default(),
            protocols: Protocols::default(),
            flags: FLAG_NAMES,
        };

        let server = ScriptedServer::start([]).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(run_tls_proxy(
            listener,
            ServerTls::load(files).unwrap(),
            server.endpoint(),
        ));

        TlsFixture {
            dir,
            ca,
            server,
            address,
        }
    }

    /// Settings that trust the fixture's CA, with `pair` as the client certificate, if any.
    fn client_tls(&self, pair: Option<CertAndKey>) -> Tls {
        Tls {
            ca: Some(self.ca.cert()),
            cert: pair.as_ref().map(|pair| pair.cert.clone()),
            key: pair.map(|pair| pair.key),
            insecure_skip_verify: false,
        }
    }

    async fn put(&self, endpoint: String, tls: Tls) -> Result<(), Error> {
        let config = Config {
            tls,
            ..Config::new([endpoint])
        };
        let request = PutRequest {
            key: "k".into(),
            ..Default::default()
        };
        Client::new(config)?.put(request).await.map(drop)
    }
}

async fn run_tls_proxy(listener: TcpListener, tls: ServerTls, upstream: String) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let tls = tls.clone();
        let upstream = upstream.clone();
        tokio::spawn(async move {
            let Ok((mut downstream, _)) = tls.accept(stream).await else {
                return;
            };
            let mut upstream = TcpStream::connect(upstream).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await;
        });
    }
}

#[tokio::test]
async fn client_with_a_trusted_certificate_is_accepted() {
    let fixture = TlsFixture::new(CertificateOptions::default()).await;
    let pair = fixture.ca.issue("alice", CertificateOptions::default());
    let tls = fixture.client_tls(Some(pair));

    fixture
        .put(format!("https://{}", fixture.address), tls.clone())
        .await
        .unwrap();

    // Without a scheme, certificate files select TLS. With http://, they do not.
    fixture
        .put(fixture.address.clone(), tls.clone())
        .await
        .unwrap();
    fixture
        .put(format!("http://{}", fixture.server.endpoint()), tls)
        .await
        .unwrap();
    assert_eq!(fixture.server.request_count(), 3);
}

#[tokio::test]
async fn write_rejected_by_tls_is_not_executed() {
    let fixture = TlsFixture::new(CertificateOptions::default()).await;
    let other_ca = TestCa::new(fixture.dir.path(), "stranger");
    let foreign = other_ca.issue("foreign", CertificateOptions::default());
    let expired = fixture.ca.issue(
        "expired",
        CertificateOptions {
            expired: true,
            ..CertificateOptions::default()
        },
    );
    let trusting_other_ca = Tls {
        ca: Some(other_ca.cert()),
        ..Tls::default()
    };

    let cases = [
        (fixture.client_tls(None), "requires a client certificate"),
        (
            fixture.client_tls(Some(foreign)),
            "does not trust the CA of our certificate",
        ),
        (
            fixture.client_tls(Some(expired)),
            "our certificate has expired",
        ),
        (trusting_other_ca, "not from a trusted CA"),
    ];

    let checks = cases.map(async |(tls, expected)| {
        let error = fixture.put(fixture.address.clone(), tls).await.unwrap_err();
        assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
        assert!(error.to_string().contains(expected), "{error}");
    });
    // Plain HTTP: the server closes the connection, possibly after the request was sent.
    let plaintext_put = fixture.put(format!("http://{}", fixture.address), Tls::default());
    // Each client retries until its dial timeout, so they run at the same time.
    let (_, plaintext_result) = tokio::join!(join_all(checks), plaintext_put);
    plaintext_result.unwrap_err();

    assert_eq!(fixture.server.request_count(), 0);
}

#[tokio::test]
async fn certificate_verification_can_be_skipped() {
    let fixture = TlsFixture::new(CertificateOptions {
        host: Some("elsewhere.example"),
        ..CertificateOptions::default()
    })
    .await;
    let tls = fixture.client_tls(Some(
        fixture.ca.issue("alice", CertificateOptions::default()),
    ));

    let error = fixture
        .put(fixture.address.clone(), tls.clone())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("for another host"), "{error}");

    let insecure = Tls {
        ca: None,
        insecure_skip_verify: true,
        ..tls
    };
    fixture
        .put(fixture.address.clone(), insecure)
        .await
        .unwrap();
}

/// Runs the command with etcdctl's flags or variables.
async fn run(args: &[&str], env: &[(&str, &Path)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv-client"));
    command.args(args).env_clear().envs(env.iter().copied());
    command.output().await.unwrap()
}

#[tokio::test]
async fn etcdctl_tls_flags_and_variables_are_accepted() {
    let fixture = TlsFixture::new(CertificateOptions::default()).await;
    let CertAndKey { cert, key } = fixture.ca.issue("alice", CertificateOptions::default());
    let ca = fixture.ca.cert();
    let [cert_arg, key_arg, ca_arg] = [&cert, &key, &ca].map(|path| path.to_str().unwrap());
    let put_args = ["--endpoints", &fixture.address, "put", "k", "v"];

    let flags = ["--cacert", ca_arg, "--cert", cert_arg, "--key", key_arg];
    let output = run(&[&put_args[..], &flags[..]].concat(), &[]).await;
    assert!(output.status.success(), "{output:?}");

    let env = [
        ("ETCDCTL_CACERT", &*ca),
        ("ETCDCTL_CERT", &*cert),
        ("ETCDCTL_KEY", &*key),
    ];
    let output = run(&put_args, &env).await;
    assert!(output.status.success(), "{output:?}");

    let output = run(&[&put_args[..], &["--cert", cert_arg]].concat(), &[]).await;
    assert_eq!(output.status.code(), Some(2));
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.starts_with("error: --cert needs --key\nhint: "),
        "{stderr}"
    );
}
