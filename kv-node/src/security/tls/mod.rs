//! etcd's TLS flags, and the configuration that they describe.

mod self_signed;

use std::path::{Path, PathBuf};

use kv_tls::{
    AllowedCertificates, CipherSuite, ClientFiles, ClientTls, FlagNames, Protocols, RevocationFile,
    ServerFiles, ServerName, ServerTls, TlsError, Version, cipher_suite,
    internals::{CertificateStatus, client_certificate_status, server_certificate_status},
};

use crate::runtime::urls::{self, Listen};
use self_signed::{Own, Port};
pub(crate) use self_signed::{SelfSignedError, file_flag, is_self_signed_flag, keep_renewed};

const CLIENT_FLAGS: FlagNames = FlagNames {
    cert: "--cert-file",
    key: "--key-file",
    ca: "--trusted-ca-file",
    client_auth: "--client-cert-auth",
};
const PEER_FLAGS: FlagNames = FlagNames {
    cert: "--peer-cert-file",
    key: "--peer-key-file",
    ca: "--peer-trusted-ca-file",
    client_auth: "--peer-client-cert-auth",
};

/// Whether a flag names a file of trusted CAs.
pub(crate) fn is_ca_flag(flag: &str) -> bool {
    flag == CLIENT_FLAGS.ca || flag == PEER_FLAGS.ca
}

/// Why the TLS flags do not fit together.
#[derive(Debug, thiserror::Error)]
pub enum TlsFlagsError {
    #[error(transparent)]
    Files(#[from] TlsError),
    #[error(
        "--peer-auto-tls cannot be combined with --peer-trusted-ca-file: no CA has issued the certificates that members create \
         themselves. Use `quorate certs` instead, and --peer-cert-file and --peer-key-file"
    )]
    SelfSignedWithCa,
    #[error("--tls-min-version is newer than --tls-max-version")]
    MinVersionAboveMax,
    #[error(
        "--cipher-suites only restricts TLS 1.2, which --tls-min-version excludes: omit one of them"
    )]
    SuitesWithoutTls12,
    #[error("--cipher-suites: none of them is supported, and --tls-max-version excludes TLS 1.3")]
    NoUsableSuite,
    #[error("--cipher-suites: {0:?} is not the name of a cipher suite")]
    UnknownSuite(String),
    #[error("{flag}: {url} needs a certificate: specify {} and {}", files.cert, files.key)]
    NoCertificate {
        flag: &'static str,
        url: String,
        files: FlagNames,
    },
    #[error(
        "{flag}: {url} would accept connections without a certificate, despite {}: use https://, listen on 127.0.0.1, or remove {} \
         and {}",
        files.ca, files.ca, files.client_auth
    )]
    UnprotectedUrl {
        flag: &'static str,
        url: String,
        files: FlagNames,
    },
    #[error("{0}: {1:?} is not a host name or address")]
    NotAHost(&'static str, String),
    #[error(
        "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive, as in etcd: specify only one of them"
    )]
    AllowedCnAndHostname,
    #[error("{restriction} requires {ca}: without it, no certificates are requested")]
    RestrictionWithoutCa {
        restriction: &'static str,
        ca: &'static str,
    },
}

/// TLS flags.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "TLS")]
pub(crate) struct TlsArgs {
    /// Certificate to present to clients, for https:// in --listen-client-urls; files are reloaded
    /// when they change
    #[arg(long, env = "QUORATE_CERT_FILE", value_name = "FILE")]
    pub cert_file: Option<PathBuf>,
    /// Private key of the certificate
    #[arg(long, env = "QUORATE_KEY_FILE", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Create a self-signed certificate in --data-dir (fixtures/client) if none is given
    #[arg(
        long,
        env = "QUORATE_AUTO_TLS",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    pub auto_tls: bool,
    /// CA certificates for clients; each client must then present a certificate signed by one of
    /// them
    #[arg(long, env = "QUORATE_TRUSTED_CA_FILE", value_name = "FILE")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Require clients to present a certificate
    #[arg(
        long,
        env = "QUORATE_CLIENT_CERT_AUTH",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    pub client_cert_auth: bool,
    /// Accept only clients whose certificate is for one of these hosts
    #[arg(
        long,
        env = "QUORATE_CLIENT_CERT_ALLOWED_HOSTNAME",
        value_name = "HOST,…",
        value_delimiter = ','
    )]
    pub client_cert_allowed_hostname: Vec<String>,
    /// Revoked client certificates: one or more revocation lists (CRLs) in PEM, or one in DER
    #[arg(long, env = "QUORATE_CLIENT_CRL_FILE", value_name = "FILE")]
    pub client_crl_file: Option<PathBuf>,
    /// Certificate to present to other members, as server and as client
    #[arg(long, env = "QUORATE_PEER_CERT_FILE", value_name = "FILE")]
    pub peer_cert_file: Option<PathBuf>,
    /// Private key of the certificate
    #[arg(long, env = "QUORATE_PEER_KEY_FILE", value_name = "FILE")]
    pub peer_key_file: Option<PathBuf>,
    /// Certificate to present when connecting to other members [default: --peer-cert-file]
    #[arg(long, env = "QUORATE_PEER_CLIENT_CERT_FILE", value_name = "FILE")]
    pub peer_client_cert_file: Option<PathBuf>,
    /// Private key of the certificate
    #[arg(long, env = "QUORATE_PEER_CLIENT_KEY_FILE", value_name = "FILE")]
    pub peer_client_key_file: Option<PathBuf>,
    /// Create a self-signed certificate in --data-dir (fixtures/peer) if none is given. This only
    /// encrypts connections: members do not verify each other's identity
    #[arg(
        long,
        env = "QUORATE_PEER_AUTO_TLS",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    pub peer_auto_tls: bool,
    /// Validity of self-signed certificates, in years
    #[arg(long, env = "QUORATE_SELF_SIGNED_CERT_VALIDITY", value_name = "YEARS", default_value = "1", value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub self_signed_cert_validity: u16,
    /// CA certificates for members; each member must then present a certificate signed by one of
    /// them. Use a CA that signs nothing else: any certificate issued by it gives full access to
    /// the data
    #[arg(long, env = "QUORATE_PEER_TRUSTED_CA_FILE", value_name = "FILE")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Require members to present a certificate
    #[arg(
        long,
        env = "QUORATE_PEER_CLIENT_CERT_AUTH",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    pub peer_client_cert_auth: bool,
    /// Accept only members whose certificate has one of these common names
    #[arg(
        long,
        env = "QUORATE_PEER_CERT_ALLOWED_CN",
        value_name = "NAME,…",
        value_delimiter = ','
    )]
    pub peer_cert_allowed_cn: Vec<String>,
    /// Accept only members whose certificate is for one of these hosts
    #[arg(
        long,
        env = "QUORATE_PEER_CERT_ALLOWED_HOSTNAME",
        value_name = "HOST,…",
        value_delimiter = ','
    )]
    pub peer_cert_allowed_hostname: Vec<String>,
    /// Revoked certificates of members
    #[arg(long, env = "QUORATE_PEER_CRL_FILE", value_name = "FILE")]
    pub peer_crl_file: Option<PathBuf>,
    /// Oldest version of TLS that is accepted, from clients and members: TLS1.2 or TLS1.3 [default:
    /// TLS1.2]
    #[arg(long, env = "QUORATE_TLS_MIN_VERSION", value_name = "VERSION", value_parser = parse_version)]
    pub tls_min_version: Option<Version>,
    /// Newest version of TLS that is accepted [default: TLS1.3]
    #[arg(long, env = "QUORATE_TLS_MAX_VERSION", value_name = "VERSION", value_parser = parse_version)]
    pub tls_max_version: Option<Version>,
    /// Cipher suites that are accepted with TLS 1.2 [default: all that are supported]
    #[arg(
        long,
        env = "QUORATE_CIPHER_SUITES",
        value_name = "NAME,…",
        value_delimiter = ','
    )]
    pub cipher_suites: Vec<String>,
}

/// The TLS files of a node.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// For connections from clients. `None` without TLS, or with a self-signed certificate.
    pub client: Option<ServerFiles>,
    /// For connections from members. `None` without TLS, or with a self-signed certificate.
    pub peer: Option<ServerFiles>,
    /// For connections to members.
    pub dial: Option<ClientFiles>,
    /// The self-signed certificates, which the node creates itself.
    pub own: Own,
}

impl TlsArgs {
    /// The files that the flags name, checked against the addresses that the node listens on.
    /// `local_urls` are those that it advertises, and `peer_urls` those of all members.
    ///
    /// # Errors
    /// When another file or an https URL requires a file that is not given; the message names the
    /// flags.
    pub(crate) fn config(
        &self,
        client_listeners: &[Listen],
        peer_listeners: &[Listen],
        local_urls: &[String],
        peer_urls: &[&str],
    ) -> Result<Tls, TlsFlagsError> {
        let (mut client_port, is_client_self_signed) = self.client_port_files()?;
        let (mut peer_port, is_peer_self_signed) = self.peer_port_files()?;
        let protocols = self.protocols()?;
        for files in client_port.iter_mut().chain(&mut peer_port) {
            files.protocols = protocols.clone();
        }

        check_certificates_are_enforced(
            client_listeners,
            client_port.as_ref(),
            "--listen-client-urls",
        )?;
        check_listen_urls(
            client_listeners,
            client_port.is_some(),
            "--listen-client-urls",
            CLIENT_FLAGS,
        )?;
        check_listen_urls(
            peer_listeners,
            peer_port.is_some(),
            "--listen-peer-urls",
            PEER_FLAGS,
        )?;

        let dials_with_tls = peer_port.is_some() || urls::any_https(peer_urls);
        Ok(Tls {
            dial: dials_with_tls.then(|| {
                self.with_peer_client_certificate(ClientFiles {
                    ca: self.peer_trusted_ca_file.clone(),
                    // As in etcd, this also restricts the members that the node connects to.
                    allowed: peer_port
                        .as_ref()
                        .map(|peer_port| peer_port.allowed.clone())
                        .unwrap_or_default(),
                    cert: self.peer_cert_file.clone(),
                    key: self.peer_key_file.clone(),
                    // As in etcd: no CA vouches for the certificates that members create.
                    insecure_skip_verify: is_peer_self_signed,
                    flags: PEER_FLAGS,
                })
            }),
            own: Own {
                client: client_port.take_if(|_| is_client_self_signed),
                peer: peer_port.take_if(|_| is_peer_self_signed),
                hosts: urls::certificate_hosts(
                    &[client_listeners, peer_listeners].concat(),
                    local_urls,
                ),
                years: self.self_signed_cert_validity,
            },
            client: client_port,
            peer: peer_port,
        })
    }

    /// Replaces the certificate for connections to members with the one that is given only for
    /// them.
    fn with_peer_client_certificate(&self, default_files: ClientFiles) -> ClientFiles {
        if self.peer_client_cert_file.is_none() && self.peer_client_key_file.is_none() {
            return default_files;
        }

        ClientFiles {
            cert: self.peer_client_cert_file.clone(),
            key: self.peer_client_key_file.clone(),
            flags: FlagNames {
                cert: "--peer-client-cert-file",
                key: "--peer-client-key-file",
                ..PEER_FLAGS
            },
            ..default_files
        }
    }

    /// The files for connections from clients, and whether the node creates them itself.
    fn client_port_files(&self) -> Result<(Option<ServerFiles>, bool), TlsFlagsError> {
        let files = [self.cert_file.clone(), self.key_file.clone()];
        let is_self_signed = should_self_sign("--auto-tls", self.auto_tls, &files);
        let [cert, key] = if is_self_signed {
            self_signed::cert_and_key_paths("client")
        } else {
            files
        };

        let mut files = ServerFiles::of_flags(
            CLIENT_FLAGS,
            cert.as_ref(),
            key.as_ref(),
            self.trusted_ca_file.as_ref(),
            self.client_cert_auth,
        )?;

        let allowed = AllowedCertificates {
            common_names: Vec::new(),
            hosts: parse_hosts(
                "--client-cert-allowed-hostname",
                &self.client_cert_allowed_hostname,
            )?,
            revoked: revocation_file("--client-crl-file", self.client_crl_file.as_ref()),
        };
        restrict_certificates(&mut files, allowed, CLIENT_FLAGS)?;
        Ok((files, is_self_signed))
    }

    /// The files for connections from members, and whether the node creates them itself.
    fn peer_port_files(&self) -> Result<(Option<ServerFiles>, bool), TlsFlagsError> {
        let files = [self.peer_cert_file.clone(), self.peer_key_file.clone()];
        let is_self_signed = should_self_sign("--peer-auto-tls", self.peer_auto_tls, &files);
        if is_self_signed && self.peer_trusted_ca_file.is_some() {
            return Err(TlsFlagsError::SelfSignedWithCa);
        }

        let [cert, key] = if is_self_signed {
            self_signed::cert_and_key_paths("peer")
        } else {
            files
        };
        let mut files = ServerFiles::of_flags(
            PEER_FLAGS,
            cert.as_ref(),
            key.as_ref(),
            self.peer_trusted_ca_file.as_ref(),
            self.peer_client_cert_auth,
        )?;

        let allowed = AllowedCertificates {
            common_names: non_empty(&self.peer_cert_allowed_cn).cloned().collect(),
            hosts: parse_hosts(
                "--peer-cert-allowed-hostname",
                &self.peer_cert_allowed_hostname,
            )?,
            revoked: revocation_file("--peer-crl-file", self.peer_crl_file.as_ref()),
        };
        restrict_certificates(&mut files, allowed, PEER_FLAGS)?;
        Ok((files, is_self_signed))
    }

    fn protocols(&self) -> Result<Protocols, TlsFlagsError> {
        let default = Protocols::default();
        let protocols = Protocols {
            min: self.tls_min_version.unwrap_or(default.min),
            max: self.tls_max_version.unwrap_or(default.max),
            suites: parse_cipher_suites(&self.cipher_suites)?,
        };

        if protocols.min > protocols.max {
            return Err(TlsFlagsError::MinVersionAboveMax);
        }
        if protocols.suites.is_some() && protocols.min != Version::Tls12 {
            return Err(TlsFlagsError::SuitesWithoutTls12);
        }
        let has_usable_suite = protocols.are_possible();
        if !has_usable_suite {
            return Err(TlsFlagsError::NoUsableSuite);
        }
        Ok(protocols)
    }
}

/// Whether the node has to create a certificate. As in etcd, given files take precedence.
fn should_self_sign(flag: &str, auto_tls: bool, files: &[Option<PathBuf>; 2]) -> bool {
    let has_files = files.iter().any(Option::is_some);
    if auto_tls && has_files {
        tracing::warn!("{flag} has no effect: a certificate is configured");
    }
    auto_tls && !has_files
}

fn parse_version(text: &str) -> Result<Version, &'static str> {
    match text {
        "TLS1.2" => Ok(Version::Tls12),
        "TLS1.3" => Ok(Version::Tls13),
        _ => Err("expected TLS1.2 or TLS1.3"),
    }
}

/// The cipher suites with these names; `None` if there are no names.
fn parse_cipher_suites(names: &[String]) -> Result<Option<Vec<CipherSuite>>, TlsFlagsError> {
    let mut suites = Vec::new();
    for name in non_empty(names) {
        let (suite, is_supported) =
            cipher_suite(name).ok_or_else(|| TlsFlagsError::UnknownSuite(name.clone()))?;
        if !is_supported {
            tracing::warn!(
                "--cipher-suites: {name} is not supported: clients that need it cannot connect"
            );
        }
        suites.push(suite);
    }

    Ok((!suites.is_empty()).then_some(suites))
}

/// Fails if a port requires certificates, but other machines can avoid that by not using TLS.
fn check_certificates_are_enforced(
    listen: &[Listen],
    files: Option<&ServerFiles>,
    flag: &'static str,
) -> Result<(), TlsFlagsError> {
    let files = files.filter(|files| files.trusted_ca.is_some());
    let unprotected = listen.iter().find(|it| it.http && !it.is_local());
    let Some((files, endpoint)) = files.zip(unprotected) else {
        return Ok(());
    };

    let with_tls = false;
    Err(TlsFlagsError::UnprotectedUrl {
        flag,
        url: endpoint.url(with_tls),
        files: files.flags,
    })
}

/// As in etcd, https requires a certificate, but a certificate without https only causes a warning.
fn check_listen_urls(
    listen: &[Listen],
    has_files: bool,
    flag: &'static str,
    file_flags: FlagNames,
) -> Result<(), TlsFlagsError> {
    let cert = file_flags.cert;
    for endpoint in listen {
        if endpoint.https && !has_files {
            let with_tls = true;
            return Err(TlsFlagsError::NoCertificate {
                flag,
                url: endpoint.url(with_tls),
                files: file_flags,
            });
        }
        if endpoint.http && has_files {
            let with_tls = false;
            let url = endpoint.url(with_tls);
            tracing::warn!(
                "{flag}: {url} does not use TLS although a certificate is configured ({cert})"
            );
        }
    }
    Ok(())
}

/// The names given with a flag. As in etcd, empty ones are ignored.
fn non_empty(names: &[String]) -> impl Iterator<Item = &String> {
    names.iter().filter(|name| !name.is_empty())
}

fn parse_hosts(
    flag: &'static str,
    names: &[String],
) -> Result<Vec<ServerName<'static>>, TlsFlagsError> {
    non_empty(names)
        .map(|name| {
            ServerName::try_from(name.clone())
                .map_err(|_| TlsFlagsError::NotAHost(flag, name.clone()))
        })
        .collect()
}

fn revocation_file(flag: &'static str, path: Option<&PathBuf>) -> Option<RevocationFile> {
    let path = path?.clone();
    Some(RevocationFile { flag, path })
}

/// Makes a port accept only the `allowed` client certificates. Fails if there is a restriction, but
/// the port has no CA.
fn restrict_certificates(
    files: &mut Option<ServerFiles>,
    allowed: AllowedCertificates,
    flags: FlagNames,
) -> Result<(), TlsFlagsError> {
    if !allowed.common_names.is_empty() && !allowed.hosts.is_empty() {
        return Err(TlsFlagsError::AllowedCnAndHostname);
    }

    if let Some(files) = files
        && files.trusted_ca.is_some()
    {
        files.allowed = allowed;
        return Ok(());
    }

    // Without a CA, no certificates are requested, so a restriction would have no effect.
    let allows_any_name = allowed.is_everybody();
    let restriction = match &allowed.revoked {
        Some(file) => file.flag,
        None if allows_any_name => return Ok(()),
        None => "a list of allowed names",
    };
    Err(TlsFlagsError::RestrictionWithoutCa {
        restriction,
        ca: flags.ca,
    })
}

/// The loaded files.
#[derive(Clone, Default)]
pub(crate) struct LoadedTls {
    /// For connections from clients.
    pub client: Option<ServerTls>,
    /// For connections from members.
    pub peer: Option<ServerTls>,
    /// For connections to members.
    pub dial: Option<ClientTls>,
}

impl LoadedTls {
    /// The current status of the certificate files for each kind of connection.
    pub(crate) fn files_in_use(&self) -> impl Iterator<Item = CertificateStatus> {
        let servers = self
            .client
            .iter()
            .chain(&self.peer)
            .map(server_certificate_status);
        servers.chain(self.dial.iter().map(client_certificate_status))
    }
}

impl Tls {
    /// Reads the files that were given.
    ///
    /// # Errors
    /// When a file cannot be used; the message names the flag and the file.
    pub(crate) fn load(&self) -> Result<LoadedTls, TlsError> {
        Ok(LoadedTls {
            client: self.client.clone().map(ServerTls::load).transpose()?,
            peer: self.peer.clone().map(ServerTls::load).transpose()?,
            dial: self.dial.clone().map(ClientTls::load).transpose()?,
        })
    }

    /// Adds the certificates that the node creates itself, in its data directory.
    ///
    /// # Errors
    /// When they cannot be created or used.
    pub(crate) fn load_self_signed(
        &self,
        loaded: &mut LoadedTls,
        data_dir: &Path,
    ) -> Result<(), SelfSignedError> {
        for certificate in self.own.certificates(data_dir) {
            let tls = match certificate.port {
                Port::Client => &mut loaded.client,
                Port::Peer => &mut loaded.peer,
            };
            *tls = Some(certificate.load()?);
        }
        Ok(())
    }

    /// Fails if a new member would accept other machines without the certificates that it requires.
    /// An existing member may do that, because a cluster moves to TLS in two steps: all members get
    /// their certificates, and then each one an https URL.
    pub(crate) fn check_new_member(&self, listeners: &[Listen]) -> Result<(), TlsFlagsError> {
        check_certificates_are_enforced(listeners, self.peer.as_ref(), "--listen-peer-urls")
    }

    /// Warnings about peer ports that are accessible to non-members. This is not an error, because
    /// it is etcd's default, and in some clusters only the network protects these ports.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub(crate) fn peer_port_warnings(&self, listeners: &[Listen]) -> Result<Vec<String>, TlsError> {
        let peer_with_ca = self
            .peer
            .as_ref()
            .filter(|files| files.trusted_ca.is_some());
        let unprotected = listeners
            .iter()
            .filter(|listen| listen.http || peer_with_ca.is_none());
        let mut warnings: Vec<String> = unprotected
            .map(|Listen { address, .. }| {
                format!(
                    "peer port {address} (--listen-peer-urls) accepts connections without a certificate: anyone who can \
                     reach it can read and change all data. Restrict access to it, or use https:// URLs and certificates \
                     (`quorate certs` creates them and prints the flags)"
                )
            })
            .collect();

        // A client certificate is also accepted on the peer port if that port requires no
        // particular name, and both ports trust the same CA.
        if let (Some(client), Some(peer)) = (&self.client, peer_with_ca)
            && peer.allowed.is_everybody()
            && client.shares_trust_with(peer)?
        {
            warnings.push(
                "--trusted-ca-file and --peer-trusted-ca-file have a CA in common: anyone with a client certificate can \
                 connect as a member, and read and change all data. Use a separate CA for members (`quorate certs` \
                 creates both), or restrict them with --peer-cert-allowed-cn or --peer-cert-allowed-hostname"
                    .to_owned(),
            );
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners(urls: &str) -> Vec<Listen> {
        let urls: Vec<_> = urls.split(',').map(str::to_owned).collect();
        urls::parse_listen_urls(&urls, "").unwrap()
    }

    #[test]
    fn a_trusted_ca_rules_out_plain_urls_beyond_loopback() {
        let file = || Some(PathBuf::from("file"));
        let args = TlsArgs {
            cert_file: file(),
            key_file: file(),
            trusted_ca_file: file(),
            peer_cert_file: file(),
            peer_key_file: file(),
            peer_trusted_ca_file: file(),
            ..TlsArgs::default()
        };

        for (urls, is_accepted) in [
            ("https://0.0.0.0:1,http://127.0.0.1:2,unix://socket", true),
            ("http://0.0.0.0:1", false),
            ("https://0.0.0.0:1,http://0.0.0.0:1", false),
            ("https://0.0.0.0:1,http://host:2", false),
        ] {
            let listen = listeners(urls);
            let for_clients = args.config(&listen, &[], &[], &[]);
            assert_eq!(for_clients.is_ok(), is_accepted, "{urls}");

            // An existing member may be on its way to TLS.
            let for_peers = args.config(&[], &listen, &[], &[]).unwrap();
            let for_new_member = for_peers.check_new_member(&listen);
            assert_eq!(for_new_member.is_ok(), is_accepted, "{urls}");
        }
    }
}
