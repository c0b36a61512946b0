//! Combines each form of certificate that Go accepts with each fault that verification must detect.
//! The same cases run against etcd and etcdctl, which must accept and reject the same chains.
//!
//! A `CertForm` is a way to write a certificate: plain, as X.509 version 1, marked as a CA, valid
//! for any usage, with a critical policy, or with the last three together (`Mixed`). `oracle`
//! locates the real etcd programs, and a `Shell` runs commands in a temporary directory.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
};

use quorate_harness::{DEADLINE, eventually, reserve_ports};
use quorate_oracle as oracle;
use rcgen::{
    BasicConstraints, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, NameConstraints, date_time_ymd,
};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
    SupportedProtocolVersion,
    crypto::aws_lc_rs::{default_provider, sign::any_supported_type},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use super::{
    Shell, balancer_flags,
    issuing::{CertForm, CertSubject, encode_pem, with_signature_of},
};

type TlsVersions = &'static [&'static SupportedProtocolVersion];
const ALL_TLS_VERSIONS: TlsVersions = &[&TLS12, &TLS13];
/// etcd 3.5.1 supports only TLS 1.2.
const ETCD_TLS_VERSIONS: TlsVersions = &[&TLS12];

const FORMS: [CertForm; 6] = [
    CertForm::Plain,
    CertForm::Version1,
    CertForm::Ca,
    CertForm::AnyUsage,
    CertForm::CriticalPolicy,
    CertForm::Mixed,
];

/// What is special about a chain, besides the form of its first certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChainVariant {
    /// The trusted CA issues the leaf directly.
    IssuedByCa,
    Intermediate,
    /// The intermediate CA has the form `CertForm::Mixed`.
    MixedIntermediate,
    OtherCa,
    OtherCaOfSameName,
    /// The signature is that of the same certificate with another name.
    RenamedAfterSigning,
    /// The signature is that of the same certificate in the plain form.
    FormChangedAfterSigning,
    IntermediateFormChangedAfterSigning,
    Expired,
    NotYetValid,
    ExpiredIntermediate,
    Revoked,
    RevokedIntermediate,
    WrongKey,
    WrongHost,
    WrongUsage,
    UnknownCriticalExtension,
    NameConstraintViolated,
    IssuerIsNotCa,
    IssuerHasVersion1,
    PathTooLong,
}

const CHAIN_VARIANTS: [ChainVariant; 21] = {
    use ChainVariant::*;
    [
        IssuedByCa,
        Intermediate,
        MixedIntermediate,
        OtherCa,
        OtherCaOfSameName,
        RenamedAfterSigning,
        FormChangedAfterSigning,
        IntermediateFormChangedAfterSigning,
        Expired,
        NotYetValid,
        ExpiredIntermediate,
        Revoked,
        RevokedIntermediate,
        WrongKey,
        WrongHost,
        WrongUsage,
        UnknownCriticalExtension,
        NameConstraintViolated,
        IssuerIsNotCa,
        IssuerHasVersion1,
        PathTooLong,
    ]
};

struct TestCase {
    form: CertForm,
    variant: ChainVariant,
    /// Presents the chain and signs the handshake.
    cert_resolver: Arc<SingleCertAndKey>,
    /// The certificate of the chain that belongs on the revocation list, if any.
    cert_to_revoke: Option<CertSubject>,
}

impl TestCase {
    fn all(ca: &CertSubject) -> Vec<TestCase> {
        let mut cases = Vec::new();
        for form in FORMS {
            for variant in CHAIN_VARIANTS {
                // Skip faults that contradict the form. Version 1 has no extensions that could be
                // wrong, and `AnyUsage` and `Mixed` allow every usage.
                let is_possible = match variant {
                    ChainVariant::FormChangedAfterSigning => form != CertForm::Plain,
                    ChainVariant::WrongUsage => matches!(
                        form,
                        CertForm::Plain | CertForm::Ca | CertForm::CriticalPolicy
                    ),
                    ChainVariant::UnknownCriticalExtension
                    | ChainVariant::NameConstraintViolated => form != CertForm::Version1,
                    _ => true,
                };
                if is_possible {
                    cases.push(TestCase::new(ca, form, variant));
                }
            }
        }
        cases
    }

    fn new(ca: &CertSubject, form: CertForm, variant: ChainVariant) -> TestCase {
        let mut leaf = CertSubject::new(
            "leaf",
            if variant == ChainVariant::FormChangedAfterSigning {
                CertForm::Plain
            } else {
                form
            },
        );
        let params = &mut leaf.params;
        match variant {
            ChainVariant::Expired => params.not_after = date_time_ymd(2000, 1, 1),
            ChainVariant::NotYetValid => params.not_before = date_time_ymd(3000, 1, 1),
            // Removes 127.0.0.1, to which clients connect.
            ChainVariant::WrongHost => drop(params.subject_alt_names.remove(0)),
            ChainVariant::WrongUsage => {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning]
            }
            ChainVariant::UnknownCriticalExtension => {
                let (unknown_oid, der_null) = ([1, 2, 3, 4], [5, 0]);
                leaf.add_critical_extension(&unknown_oid, &der_null)
            }
            _ => {}
        }

        let (issuer, chain) = build_issuer_chain(ca, variant).unzip();
        let original_der = leaf.issued_by(issuer.as_ref().unwrap_or(ca));
        match variant {
            ChainVariant::RenamedAfterSigning => leaf
                .params
                .distinguished_name
                .push(rcgen::DnType::CommonName, "root"),
            ChainVariant::FormChangedAfterSigning => leaf.apply_form(form),
            _ => {}
        }

        // Keep the earlier signature. It is invalid only if the match above has changed the leaf.
        let leaf_der = with_signature_of(
            &leaf.issued_by(issuer.as_ref().unwrap_or(ca)),
            &original_der,
        );
        let chain = std::iter::once(leaf_der)
            .chain(chain.unwrap_or_default())
            .map(Into::into)
            .collect();

        let key = if variant == ChainVariant::WrongKey {
            &ca.key
        } else {
            &leaf.key
        };
        let key = any_supported_type(&key.serialize_der().try_into().unwrap()).unwrap();

        TestCase {
            form,
            variant,
            cert_resolver: Arc::new(CertifiedKey::new(chain, key).into()),
            cert_to_revoke: match variant {
                ChainVariant::Revoked => Some(leaf),
                ChainVariant::RevokedIntermediate => issuer,
                _ => None,
            },
        }
    }

    fn is_valid(&self) -> bool {
        matches!(
            self.variant,
            ChainVariant::IssuedByCa | ChainVariant::Intermediate | ChainVariant::MixedIntermediate
        )
    }
}

/// Returns the issuer of the leaf certificate and the rest of the chain in DER, or `None` if the
/// trusted CA issues the leaf itself.
fn build_issuer_chain(
    ca: &CertSubject,
    variant: ChainVariant,
) -> Option<(CertSubject, Vec<Vec<u8>>)> {
    let mut issuer = CertSubject::new("intermediate", CertForm::Mixed);
    match variant {
        ChainVariant::MixedIntermediate | ChainVariant::RevokedIntermediate => {}
        ChainVariant::Intermediate => issuer = CertSubject::new("intermediate", CertForm::Ca),
        ChainVariant::IssuerIsNotCa => issuer.params.is_ca = IsCa::NoCa,
        ChainVariant::IssuerHasVersion1 => issuer.apply_form(CertForm::Version1),
        ChainVariant::ExpiredIntermediate => issuer.params.not_after = date_time_ymd(2000, 1, 1),
        ChainVariant::NameConstraintViolated => {
            issuer.params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("example.com".to_owned())],
                excluded_subtrees: Vec::new(),
            });
        }
        ChainVariant::OtherCa | ChainVariant::OtherCaOfSameName => {
            let other = CertSubject::new(
                if variant == ChainVariant::OtherCa {
                    "other"
                } else {
                    "ca"
                },
                CertForm::Ca,
            );
            let chain = vec![other.issued_by(&other)];
            return Some((other, chain));
        }
        ChainVariant::IntermediateFormChangedAfterSigning => {
            let mut issuer = CertSubject::new("intermediate", CertForm::Ca);
            let original_der = issuer.issued_by(ca);
            issuer.apply_form(CertForm::CriticalPolicy);
            let chain = vec![with_signature_of(&issuer.issued_by(ca), &original_der)];
            return Some((issuer, chain));
        }
        ChainVariant::PathTooLong => {
            let mut upper = CertSubject::new("upper", CertForm::Mixed);
            upper.params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            let chain = vec![issuer.issued_by(&upper), upper.issued_by(ca)];
            return Some((issuer, chain));
        }
        _ => return None,
    }

    let chain = vec![issuer.issued_by(ca)];
    Some((issuer, chain))
}

/// A directory with the trusted CA in `ca.pem`.
fn setup_with_ca() -> (Shell, CertSubject) {
    let shell = Shell::new();
    let ca = CertSubject::new("ca", CertForm::Ca);
    write_cert_and_key(&shell, "ca", &ca, &ca);
    (shell, ca)
}

fn write_cert_and_key(shell: &Shell, name: &str, subject: &CertSubject, ca: &CertSubject) {
    shell.write(
        &format!("{name}.pem"),
        encode_pem("CERTIFICATE", &subject.issued_by(ca)),
    );
    shell.write(&format!("{name}.key"), subject.key.serialize_pem());
}

/// Whether the server at `port` responds to a client that presents the certificates of `case`.
fn is_client_accepted(
    port: u16,
    ca: &CertSubject,
    case: &TestCase,
    version: &'static SupportedProtocolVersion,
) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(ca.issued_by(ca).into()).unwrap();
    let config = ClientConfig::builder_with_provider(default_provider().into());
    let config = config
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots);
    let config = config.with_client_cert_resolver(case.cert_resolver.clone());

    let connection = ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
    let Ok(socket) = TcpStream::connect(("127.0.0.1", port)) else {
        return false;
    };
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.set_nodelay(true).unwrap();

    let mut stream = StreamOwned::new(connection, socket);
    let mut response_prefix = [0; 5];
    let sent = stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n");
    sent.and_then(|()| stream.read_exact(&mut response_prefix))
        .is_ok()
        && response_prefix == *b"HTTP/"
}

async fn check_client_verification(program: &str, versions: TlsVersions) {
    let (shell, ca) = setup_with_ca();
    write_cert_and_key(
        &shell,
        "server",
        &CertSubject::new("server", CertForm::Plain),
        &ca,
    );
    let cases = TestCase::all(&ca);
    let revoked: Vec<&CertSubject> = cases
        .iter()
        .filter_map(|case| case.cert_to_revoke.as_ref())
        .collect();
    shell.write("ca.crl", ca.revocation_list(&revoked));

    let flags = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-cert-auth --client-crl-file ca.crl";
    let (server, port) = shell.start_member(program, "https", flags);
    eventually("a server", || async {
        if is_client_accepted(port, &ca, &cases[0], &TLS12) {
            Ok(())
        } else {
            Err(server.log_tail())
        }
    })
    .await;

    for case in &cases {
        for &version in versions {
            // A server does not check the host names in a client's certificate.
            assert_eq!(
                is_client_accepted(port, &ca, case, version),
                case.is_valid() || case.variant == ChainVariant::WrongHost,
                "{:?}, {:?}, {version:?}",
                case.form,
                case.variant
            );
        }
    }
}

#[tokio::test]
async fn node_accepts_only_valid_client_certificates() {
    check_client_verification("quorate node", ALL_TLS_VERSIONS).await;
}

#[tokio::test]
async fn etcd_accepts_the_same_client_certificates() {
    if oracle::is_installed() {
        check_client_verification(
            &format!("'{}'", oracle::dir().join("etcd").display()),
            ETCD_TLS_VERSIONS,
        )
        .await;
    }
}

async fn check_server_verification(program: &str, versions: TlsVersions) {
    let (shell, ca) = setup_with_ca();
    // Clients have no revocation lists.
    for (index, case) in TestCase::all(&ca)
        .iter()
        .filter(|case| case.cert_to_revoke.is_none())
        .enumerate()
    {
        let version = versions[index % versions.len()];
        let config = ServerConfig::builder_with_provider(default_provider().into());
        let config = config
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth();
        let mut config = config.with_cert_resolver(case.cert_resolver.clone());
        config.alpn_protocols = vec![b"h2".to_vec()];

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let flags = format!(
            "--endpoints https://{} --cacert ca.pem",
            listener.local_addr().unwrap()
        );
        let client = shell.start(
            "client",
            &format!("{program} get k {flags} --dial-timeout 60s --command-timeout 60s"),
        );

        let (mut socket, _) = eventually("a connection", || {
            std::future::ready(listener.accept().map_err(|_| client.log_tail()))
        })
        .await;
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        let handshake = ServerConnection::new(config.into())
            .unwrap()
            .complete_io(&mut socket);

        // Version 1 has no alternative names, so it is never valid for a host.
        let expected = case.is_valid() && case.form != CertForm::Version1;
        assert_eq!(
            handshake.is_ok(),
            expected,
            "{:?}, {:?}: {handshake:?}",
            case.form,
            case.variant
        );
    }
}

#[tokio::test]
async fn client_accepts_only_valid_server_certificates() {
    check_server_verification("quorate", ALL_TLS_VERSIONS).await;
}

#[tokio::test]
async fn etcdctl_accepts_the_same_server_certificates() {
    if oracle::is_installed() {
        check_server_verification(
            &format!("'{}'", oracle::dir().join("etcdctl").display()),
            ETCD_TLS_VERSIONS,
        )
        .await;
    }
}

/// Members, the balancer and the client present unusual forms, and `--peer-cert-allowed-cn` still
/// checks their common names.
#[tokio::test]
async fn all_programs_work_with_unusual_certificates() {
    let (shell, ca) = setup_with_ca();
    write_cert_and_key(
        &shell,
        "server",
        &CertSubject::new("member", CertForm::Mixed),
        &ca,
    );
    write_cert_and_key(
        &shell,
        "old",
        &CertSubject::new("member", CertForm::Version1),
        &ca,
    );
    write_cert_and_key(
        &shell,
        "guest",
        &CertSubject::new("guest", CertForm::Version1),
        &ca,
    );
    // The certificate that the balancer presents to the nodes must not have a common name.
    write_cert_and_key(
        &shell,
        "proxy",
        &CertSubject::new("", CertForm::Version1),
        &ca,
    );

    // Two ports for clients, two for peers, and three for the balancer.
    let port = reserve_ports(7);
    let url = |index: u16| format!("https://127.0.0.1:{}", port + index);
    let server_flags = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem";
    let _members = [0, 1].map(|index| {
        // The second member connects to its peer with the version 1 certificate.
        let command = format!(
            "quorate node --name m{index} --data-dir m{index} --listen-client-urls {client} --advertise-client-urls {client} \
             --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster m0={},m1={} {server_flags} \
             --peer-cert-file server.pem --peer-key-file server.key --peer-trusted-ca-file ca.pem --peer-cert-allowed-cn member {}",
            url(2),
            url(3),
            ["", "--peer-client-cert-file old.pem --peer-client-key-file old.key"][usize::from(index)],
            client = url(index),
            peer = url(2 + index),
        );
        shell.start(&format!("m{index}"), &command)
    });

    // `--seed` gives the balancer the address of a node.
    let backend = format!(
        "--seed {} --backend-cacert ca.pem --backend-cert proxy.pem --backend-key proxy.key",
        url(0)
    );
    let _balancer = shell.start(
        "balancer",
        &format!(
            "quorate balancer {} {server_flags} {backend}",
            balancer_flags(port + 4)
        ),
    );

    let client_flags = |name: &str| format!("--cacert ca.pem --cert {name}.pem --key {name}.key");
    shell
        .run_until_success(&format!(
            "quorate put k v --endpoints {} {}",
            url(4),
            client_flags("guest")
        ))
        .await;

    // The peer port accepts only certificates with the common name `member`.
    let hello_command = |name| {
        format!(
            "quorate health {}/quorate/hello {}",
            url(2),
            client_flags(name)
        )
    };
    shell.run_until_success(&hello_command("old")).await;
    shell.run(&hello_command("guest")).unwrap_err();
}

/// A file has several revocation lists if an operator appends a new list to the old one.
#[tokio::test]
async fn every_revocation_list_in_a_file_is_applied() {
    let (shell, ca) = setup_with_ca();
    write_cert_and_key(
        &shell,
        "server",
        &CertSubject::new("server", CertForm::Plain),
        &ca,
    );
    let [valid, revoked] = [ChainVariant::IssuedByCa, ChainVariant::Revoked]
        .map(|variant| TestCase::new(&ca, CertForm::Plain, variant));
    let lists = [
        ca.revocation_list(&[]),
        ca.revocation_list(&[revoked.cert_to_revoke.as_ref().unwrap()]),
    ];
    shell.write(
        "ca.crl",
        lists
            .map(|list| format!("\u{feff}{}", encode_pem("X509 CRL", &list)))
            .concat(),
    );

    let flags = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-crl-file ca.crl";
    let (node, port) = shell.start_member("quorate node", "https", flags);
    eventually("a node", || async {
        if is_client_accepted(port, &ca, &valid, &TLS13) {
            Ok(())
        } else {
            Err(node.log_tail())
        }
    })
    .await;

    assert!(!is_client_accepted(port, &ca, &revoked, &TLS13));
}
