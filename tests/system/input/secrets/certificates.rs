//! Forms of certificates that Go accepts, each with every fault that must be noticed. etcd and
//! etcdctl must agree.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::Arc,
};

use quorate_harness::{DEADLINE, eventually, free_ports};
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
    issuing::{Form, Owner, armored, with_signature_of},
};

/// Versions of TLS.
type Versions = &'static [&'static SupportedProtocolVersion];
const BOTH: Versions = &[&TLS12, &TLS13];
/// etcd 3.5.1 has no other.
const OF_ETCD: Versions = &[&TLS12];

const FORMS: [Form; 6] = [
    Form::Plain,
    Form::Version1,
    Form::Ca,
    Form::AnyUsage,
    Form::CriticalPolicy,
    Form::Mixed,
];

/// What is special about a chain, besides the form of its first certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Twist {
    None,
    Intermediate,
    MixedIntermediate,
    OtherCa,
    OtherCaOfSameName,
    /// The signature is that of the same certificate with another name.
    Renamed,
    /// The signature is that of the same certificate in the plain form.
    Reformed,
    ReformedIntermediate,
    Expired,
    NotYetValid,
    ExpiredIntermediate,
    Revoked,
    RevokedIntermediate,
    WrongKey,
    WrongHost,
    WrongUsage,
    UnknownCriticalExtension,
    ExcludedName,
    IssuerIsNoCa,
    IssuerHasVersion1,
    PathTooLong,
}

const TWISTS: [Twist; 21] = {
    use Twist::*;
    [
        None,
        Intermediate,
        MixedIntermediate,
        OtherCa,
        OtherCaOfSameName,
        Renamed,
        Reformed,
        ReformedIntermediate,
        Expired,
        NotYetValid,
        ExpiredIntermediate,
        Revoked,
        RevokedIntermediate,
        WrongKey,
        WrongHost,
        WrongUsage,
        UnknownCriticalExtension,
        ExcludedName,
        IssuerIsNoCa,
        IssuerHasVersion1,
        PathTooLong,
    ]
};

struct Case {
    form: Form,
    twist: Twist,
    presented: Arc<SingleCertAndKey>,
    revoked: Option<Owner>,
}

impl Case {
    fn all(ca: &Owner) -> Vec<Case> {
        let all = FORMS
            .into_iter()
            .flat_map(|form| TWISTS.map(|twist| (form, twist)));
        // Version 1 has no extensions that could be wrong.
        let exists = |(form, twist): &(Form, Twist)| match twist {
            Twist::Reformed => *form != Form::Plain,
            Twist::WrongUsage => matches!(form, Form::Plain | Form::Ca | Form::CriticalPolicy),
            Twist::UnknownCriticalExtension | Twist::ExcludedName => *form != Form::Version1,
            _ => true,
        };
        all.filter(exists)
            .map(|(form, twist)| Case::new(ca, form, twist))
            .collect()
    }

    fn new(ca: &Owner, form: Form, twist: Twist) -> Case {
        let mut leaf = Owner::new(
            "leaf",
            if twist == Twist::Reformed {
                Form::Plain
            } else {
                form
            },
        );
        let params = &mut leaf.params;
        match twist {
            Twist::Expired => params.not_after = date_time_ymd(2000, 1, 1),
            Twist::NotYetValid => params.not_before = date_time_ymd(3000, 1, 1),
            Twist::WrongHost => drop(params.subject_alt_names.remove(0)),
            Twist::WrongUsage => {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning]
            }
            Twist::UnknownCriticalExtension => leaf.add_critical(&[1, 2, 3, 4], &[5, 0]),
            _ => {}
        }
        let (issuer, chain) = issuer(ca, twist).unzip();
        let signed = leaf.issued_by(issuer.as_ref().unwrap_or(ca));
        match twist {
            Twist::Renamed => leaf
                .params
                .distinguished_name
                .push(rcgen::DnType::CommonName, "root"),
            Twist::Reformed => leaf.add(form),
            _ => {}
        }
        // Only these two twists make it differ from what was signed.
        let own = with_signature_of(&leaf.issued_by(issuer.as_ref().unwrap_or(ca)), &signed);
        let chain = std::iter::once(own)
            .chain(chain.unwrap_or_default())
            .map(Into::into)
            .collect();
        let key = if twist == Twist::WrongKey {
            &ca.key
        } else {
            &leaf.key
        };
        let key = any_supported_type(&key.serialize_der().try_into().unwrap()).unwrap();
        Case {
            form,
            twist,
            presented: Arc::new(CertifiedKey::new(chain, key).into()),
            revoked: match twist {
                Twist::Revoked => Some(leaf),
                Twist::RevokedIntermediate => issuer,
                _ => None,
            },
        }
    }

    fn is_valid(&self) -> bool {
        matches!(
            self.twist,
            Twist::None | Twist::Intermediate | Twist::MixedIntermediate
        )
    }
}

/// Who issues the first certificate, unless the trusted CA does, and the rest of the chain.
fn issuer(ca: &Owner, twist: Twist) -> Option<(Owner, Vec<Vec<u8>>)> {
    let mut issuer = Owner::new("intermediate", Form::Mixed);
    match twist {
        Twist::MixedIntermediate | Twist::RevokedIntermediate => {}
        Twist::Intermediate => issuer = Owner::new("intermediate", Form::Ca),
        Twist::IssuerIsNoCa => issuer.params.is_ca = IsCa::NoCa,
        Twist::IssuerHasVersion1 => issuer.add(Form::Version1),
        Twist::ExpiredIntermediate => issuer.params.not_after = date_time_ymd(2000, 1, 1),
        Twist::ExcludedName => {
            issuer.params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("example.com".to_owned())],
                excluded_subtrees: Vec::new(),
            });
        }
        Twist::OtherCa | Twist::OtherCaOfSameName => {
            let other = Owner::new(
                if twist == Twist::OtherCa {
                    "other"
                } else {
                    "ca"
                },
                Form::Ca,
            );
            let chain = vec![other.issued_by(&other)];
            return Some((other, chain));
        }
        Twist::ReformedIntermediate => {
            let mut issuer = Owner::new("intermediate", Form::Ca);
            let signed = issuer.issued_by(ca);
            issuer.add(Form::CriticalPolicy);
            let chain = vec![with_signature_of(&issuer.issued_by(ca), &signed)];
            return Some((issuer, chain));
        }
        Twist::PathTooLong => {
            let mut upper = Owner::new("upper", Form::Mixed);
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
fn with_ca() -> (Shell, Owner) {
    let shell = Shell::new();
    let ca = Owner::new("ca", Form::Ca);
    save(&shell, "ca", &ca, &ca);
    (shell, ca)
}

fn save(shell: &Shell, name: &str, owner: &Owner, ca: &Owner) {
    shell.write(
        &format!("{name}.pem"),
        armored("CERTIFICATE", &owner.issued_by(ca)),
    );
    shell.write(&format!("{name}.key"), owner.key.serialize_pem());
}

/// Whether the server at a port answers a client.
fn answers(port: u16, ca: &Owner, case: &Case, version: &'static SupportedProtocolVersion) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(ca.issued_by(ca).into()).unwrap();
    let config = ClientConfig::builder_with_provider(default_provider().into());
    let config = config
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots);
    let config = config.with_client_cert_resolver(case.presented.clone());
    let connection = ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
    let Ok(socket) = TcpStream::connect(("127.0.0.1", port)) else {
        return false;
    };
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.set_nodelay(true).unwrap();
    let mut stream = StreamOwned::new(connection, socket);
    let mut start = [0; 5];
    let sent = stream.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n");
    sent.and_then(|()| stream.read_exact(&mut start)).is_ok() && start == *b"HTTP/"
}

async fn judges_clients(program: &str, versions: Versions) {
    let (shell, ca) = with_ca();
    save(&shell, "server", &Owner::new("server", Form::Plain), &ca);
    let cases = Case::all(&ca);
    let revoked: Vec<&Owner> = cases
        .iter()
        .filter_map(|case| case.revoked.as_ref())
        .collect();
    shell.write("ca.crl", ca.revokes(&revoked));
    let flags = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-cert-auth --client-crl-file ca.crl";
    let (server, port) = shell.member(program, "https", flags);
    let serves = || {
        answers(port, &ca, &cases[0], &TLS12)
            .then_some(())
            .ok_or_else(|| server.log_tail())
    };
    eventually("a server", || std::future::ready(serves())).await;
    for case in &cases {
        for &version in versions {
            assert_eq!(
                answers(port, &ca, case, version),
                case.is_valid() || case.twist == Twist::WrongHost,
                "{:?}, {:?}, {version:?}",
                case.form,
                case.twist
            );
        }
    }
}

#[tokio::test]
async fn a_node_judges_clients() {
    judges_clients("quorate node", BOTH).await;
}

#[tokio::test]
async fn etcd_judges_clients_alike() {
    if oracle::is_installed() {
        judges_clients(
            &format!("'{}'", oracle::dir().join("etcd").display()),
            OF_ETCD,
        )
        .await;
    }
}

async fn judges_servers(program: &str, versions: Versions) {
    let (shell, ca) = with_ca();
    // Clients have no revocation lists.
    for (at, case) in Case::all(&ca)
        .iter()
        .filter(|case| case.revoked.is_none())
        .enumerate()
    {
        let version = versions[at % versions.len()];
        let config = ServerConfig::builder_with_provider(default_provider().into());
        let config = config
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth();
        let mut config = config.with_cert_resolver(case.presented.clone());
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
        let accept = || std::future::ready(listener.accept().map_err(|_| client.log_tail()));
        let (mut socket, _) = eventually("a connection", accept).await;
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        let handshake = ServerConnection::new(config.into())
            .unwrap()
            .complete_io(&mut socket);
        // Version 1 has no alternative names, so it is never valid for a host.
        let expected = case.is_valid() && case.form != Form::Version1;
        assert_eq!(
            handshake.is_ok(),
            expected,
            "{:?}, {:?}: {handshake:?}",
            case.form,
            case.twist
        );
    }
}

#[tokio::test]
async fn the_client_judges_servers() {
    judges_servers("quorate", BOTH).await;
}

#[tokio::test]
async fn etcdctl_judges_servers_alike() {
    if oracle::is_installed() {
        judges_servers(
            &format!("'{}'", oracle::dir().join("etcdctl").display()),
            OF_ETCD,
        )
        .await;
    }
}

/// Members, the balancer and the client present these forms, and their names count.
#[tokio::test]
async fn all_programs_work_with_unusual_certificates() {
    let (shell, ca) = with_ca();
    save(&shell, "server", &Owner::new("member", Form::Mixed), &ca);
    save(&shell, "old", &Owner::new("member", Form::Version1), &ca);
    save(&shell, "guest", &Owner::new("guest", Form::Version1), &ca);
    save(&shell, "proxy", &Owner::new("", Form::Version1), &ca);
    let port = free_ports(7);
    let url = |at: u16| format!("https://127.0.0.1:{}", port + at);
    let serving = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem";
    let _members = [0, 1].map(|at| {
        let command = format!(
            "quorate node --name m{at} --data-dir m{at} --listen-client-urls {client} --advertise-client-urls {client} \
             --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster m0={},m1={} {serving} \
             --peer-cert-file server.pem --peer-key-file server.key --peer-trusted-ca-file ca.pem --peer-cert-allowed-cn member {}",
            url(2),
            url(3),
            ["", "--peer-client-cert-file old.pem --peer-client-key-file old.key"][usize::from(at)],
            client = url(at),
            peer = url(2 + at),
        );
        shell.start(&format!("m{at}"), &command)
    });
    let backend = format!(
        "--seed {} --backend-cacert ca.pem --backend-cert proxy.pem --backend-key proxy.key",
        url(0)
    );
    let _balancer = shell.start(
        "balancer",
        &format!(
            "quorate balancer {} {serving} {backend}",
            balancer_flags(port + 4)
        ),
    );
    let as_owner = |name: &str| format!("--cacert ca.pem --cert {name}.pem --key {name}.key");
    shell
        .until(&format!(
            "quorate put k v --endpoints {} {}",
            url(4),
            as_owner("guest")
        ))
        .await;
    let hello = |name| format!("quorate health {}/quorate/hello {}", url(2), as_owner(name));
    shell.until(&hello("old")).await;
    shell.run(&hello("guest")).unwrap_err();
}

/// As when a new list is appended to a file.
#[tokio::test]
async fn every_list_of_a_ca_counts() {
    let (shell, ca) = with_ca();
    save(&shell, "server", &Owner::new("server", Form::Plain), &ca);
    let [valid, revoked] =
        [Twist::None, Twist::Revoked].map(|twist| Case::new(&ca, Form::Plain, twist));
    let lists = [
        ca.revokes(&[]),
        ca.revokes(&[revoked.revoked.as_ref().unwrap()]),
    ];
    shell.write(
        "ca.crl",
        lists
            .map(|list| format!("\u{feff}{}", armored("X509 CRL", &list).trim_end()))
            .concat(),
    );
    let flags = "--cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-crl-file ca.crl";
    let (node, port) = shell.member("quorate node", "https", flags);
    let serves = || {
        answers(port, &ca, &valid, &TLS13)
            .then_some(())
            .ok_or_else(|| node.log_tail())
    };
    eventually("a node", || std::future::ready(serves())).await;
    assert!(!answers(port, &ca, &revoked, &TLS13));
}
