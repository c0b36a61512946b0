//! `quorate certs`: creates two CAs, and the certificates of nodes, clients and administrators.
//!
//! Members have a separate CA, because anyone with a certificate from it can read and change
//! everything. Existing CAs are reused, renewed certificates keep their hosts, and keys are never
//! readable by other users.

mod pkcs12;
mod scope;
mod staged;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use kv_process::{outln, private};
use kv_tls::{ServerName, pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use self::scope::RenewalScope;
use self::staged::StagedFiles;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The validity of certificates. Browsers reject long-lived ones, and with one year, renewal is due
/// on the same date every year.
const CERTIFICATE_DAYS: u32 = 365;
const CA_DAYS: u32 = 10 * 365;
/// New certificates are valid from this long ago, for machines whose clock is slow.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// The hosts under which every server can be reached on its own machine.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The permissions of files that contain keys or passwords.
const SECRET_FILE_MODE: u32 = 0o600;
const CERTIFICATE_FILE_MODE: u32 = 0o644;

/// The flags of each program, with their files. A flag without a file is a switch.
type TlsFlags = &'static [(&'static str, &'static str)];
const NODE_FLAGS: TlsFlags = &[
    ("--cert-file", "server.pem"),
    ("--key-file", "server-key.pem"),
    ("--trusted-ca-file", "client-ca.pem"),
    ("--client-cert-auth", ""),
    ("--peer-cert-file", "peer.pem"),
    ("--peer-key-file", "peer-key.pem"),
    ("--peer-trusted-ca-file", "peer-ca.pem"),
    ("--peer-client-cert-auth", ""),
];
const BALANCER_FLAGS: TlsFlags = &[
    ("--cert-file", "server.pem"),
    ("--key-file", "server-key.pem"),
    ("--trusted-ca-file", "client-ca.pem"),
    ("--backend-cacert", "client-ca.pem"),
    ("--backend-cert", "client.pem"),
    ("--backend-key", "client-key.pem"),
];
const WEB_FLAGS: TlsFlags = &[
    ("--cacert", "client-ca.pem"),
    ("--cert", "client.pem"),
    ("--key", "client-key.pem"),
];
const ADMINISTRATOR_FLAGS: TlsFlags = &[
    ("--cacert", "client-ca.pem"),
    ("--cert", "user-root.pem"),
    ("--key", "user-root-key.pem"),
];

/// Arguments of `quorate certs`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory for the certificates; existing CAs in it are reused
    dir: PathBuf,
    /// Host names and IP addresses of nodes and balancers, in addition to those in existing
    /// certificates; wildcards such as *.example.com are allowed
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', value_parser = parse_host)]
    host: Vec<String>,
    /// Users who log in with a certificate, as root does. Other existing certificates are kept,
    /// unless --host is also given and all these users exist
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = parse_user)]
    user: Vec<String>,
}

/// Creates the certificates and prints how to use them.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let certs = Certs::generate(&args.dir, &args.host, &args.user)?;
    let summary = certs.summary()?;
    let format_command = |program: &str, flags| {
        let words = std::iter::once(program.to_owned()).chain(certs.arguments(flags));
        wrap_command(&words.collect::<Vec<_>>())
    };
    let (bundle_path, password_path) = pkcs12_and_password_paths(&certs.dir, "user-root");

    outln!(
        "{summary}\n\
         To renew all certificates, run this again without --user. --host and --user add more. The CAs are kept.\n\n\
         Each node, with https:// in its URLs:\n\n{}\n\n\
         A balancer, with https:// in --seed:\n\n{}\n\n\
         A web app, with https:// in --endpoints:\n\n{}\n\n\
         Administrators, as the user root on a direct connection to a node (etcdctl takes the same flags):\n\n{}\n\n\
         For the console, import {} into a browser. Its password is in {}.\n\n\
         Copy to each machine only the files that its command names. Keep client-ca-key.pem and peer-ca-key.pem here: they can\n\
         issue certificates with full access.",
        format_command("quorate node", NODE_FLAGS),
        format_command("quorate balancer", BALANCER_FLAGS),
        format_command("quorate web", WEB_FLAGS),
        format_command(
            "quorate get greeting --endpoints https://NODE:2379",
            ADMINISTRATOR_FLAGS
        ),
        bundle_path.display(),
        password_path.display(),
    );
    Ok(())
}

/// Wraps a command into several lines, but never between a flag and its value.
fn wrap_command(words: &[String]) -> String {
    const COLUMNS: usize = 110;

    let mut text = String::from(" ");
    let mut column = 1;
    for (index, word) in words.iter().enumerate() {
        let quoted = shlex::try_quote(word).unwrap_or(word.into());
        // The first item is one of our commands, with a space that must not be quoted.
        let word = if index == 0 { word.as_str() } else { &quoted };

        let flag_value = words.get(index + 1).filter(|next| !next.starts_with("--"));
        // Each word is preceded by a space.
        let length_with_value = 1 + word.len() + flag_value.map_or(0, |value| 1 + value.len());
        if word.starts_with("--") && column + length_with_value > COLUMNS {
            text.push_str(" \\\n   ");
            column = 3;
        }

        text.push(' ');
        text.push_str(word);
        column += 1 + word.len();
    }
    text
}

fn parse_host(text: &str) -> Result<String, String> {
    // Clients do not accept wildcards followed by a single label.
    let name = text.strip_prefix("*.").filter(|rest| rest.contains('.'));
    match ServerName::try_from(name.unwrap_or(text)) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(
            "expected a host name, an address without a port, or a wildcard such as *.kv.example.com"
                .to_owned(),
        ),
    }
}

fn parse_user(text: &str) -> Result<String, String> {
    if text.is_empty() || text.contains('/') || text.contains(char::is_control) {
        return Err(
            "it is used as a file name: it must not be empty or contain a slash".to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// A directory with all certificates.
#[derive(Debug, Clone)]
pub(crate) struct Certs {
    dir: PathBuf,
    hosts: Vec<String>,
    /// The names of the certificates that this run has issued.
    issued: Vec<String>,
    /// The names of the existing certificates that this run has not replaced.
    not_renewed: Vec<String>,
}

impl Certs {
    /// Issues certificates for these hosts and users, and renews the existing ones that are in the
    /// [`RenewalScope`] of the request. Creates the CAs if there are none.
    ///
    /// # Errors
    /// If an existing CA cannot be used, or a file cannot be written.
    pub(crate) fn generate(
        dir: &Path,
        hosts: &[String],
        users: &[String],
    ) -> anyhow::Result<Certs> {
        private::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let has_cas = cert_path(dir, "client-ca").exists() && cert_path(dir, "peer-ca").exists();
        let client_ca = CertificateAuthority::open_or_create(dir, "client-ca")?;
        let peer_ca = CertificateAuthority::open_or_create(dir, "peer-ca")?;

        let existing_hosts = read_hosts(&dir.join("server.pem"))?;
        let existing_users = list_users(dir)?;
        // A new CA does not vouch for the existing certificates, so all of them are replaced.
        let scope = if has_cas {
            RenewalScope::new(hosts, users, &existing_hosts, &existing_users)
        } else {
            RenewalScope::All
        };
        let hosts = merge_hosts(&existing_hosts, hosts);
        let users = merge_users(&existing_users, users)?;

        // The issuer, name, user and hosts of each certificate.
        let mut leaf_certificates = vec![
            // The server certificate is also a client certificate, because etcd's servers connect
            // to themselves.
            (&client_ca, "server".to_owned(), None, hosts.as_slice()),
            (&peer_ca, "peer".to_owned(), None, hosts.as_slice()),
            // Without a common name, so that a server that presents it on behalf of its clients is
            // not taken for a user.
            (&client_ca, "client".to_owned(), None, &[]),
        ];
        for user in &users {
            leaf_certificates.push((&client_ca, format!("user-{user}"), Some(user.as_str()), &[]));
        }

        // The new contents wait in temporary files until `commit`, so that a full disk cannot leave
        // a certificate with the wrong key.
        let mut staged = StagedFiles::default();
        let mut issued = Vec::new();
        let mut not_renewed = Vec::new();
        for (authority, name, user, hosts) in leaf_certificates {
            if scope.includes(user, hosts) || !cert_path(dir, &name).exists() {
                authority.issue(&mut staged, &name, user, hosts)?;
                issued.push(name);
            } else {
                not_renewed.push(name);
            }
        }
        staged.commit()?;

        Ok(Certs {
            dir: dir.to_owned(),
            hosts,
            issued,
            not_renewed,
        })
    }

    /// Says which certificates are new, and when a renewal is due.
    fn summary(&self) -> anyhow::Result<String> {
        let dir = self.dir.display();
        let last_day = self.last_valid_day(&self.issued)?;
        if self.not_renewed.is_empty() {
            return Ok(format!(
                "{dir} contains certificates valid until {last_day} for {}.",
                self.hosts.join(", ")
            ));
        }

        Ok(format!(
            "{dir} contains new certificates valid until {last_day}: {}.pem.\n\
             The others were not renewed. The first of them expires on {}.",
            self.issued.join(".pem, "),
            self.last_valid_day(&self.not_renewed)?
        ))
    }

    /// The last day on which all these certificates are valid.
    fn last_valid_day(&self, names: &[String]) -> anyhow::Result<String> {
        let mut expiry_times = Vec::new();
        for name in names {
            let path = cert_path(&self.dir, name);
            expiry_times.push(inspect_certificate(&path, |certificate| {
                Ok(certificate.validity().not_after)
            })?);
        }

        let earliest = expiry_times
            .into_iter()
            .min()
            .context("there are no certificates")?;
        Ok(earliest.to_datetime().date().to_string())
    }

    /// The arguments for these flags, each followed by the path of its file.
    fn arguments(&self, flags: TlsFlags) -> impl Iterator<Item = String> {
        flags.iter().flat_map(|(flag, file)| {
            let file = (!file.is_empty()).then(|| self.dir.join(file).display().to_string());
            std::iter::once((*flag).to_owned()).chain(file)
        })
    }

    /// The flags of a node, which also needs https:// in its URLs.
    pub(crate) fn node_flags(&self) -> Vec<String> {
        self.arguments(NODE_FLAGS).collect()
    }

    /// The flags of a balancer.
    pub(crate) fn balancer_flags(&self) -> Vec<String> {
        self.arguments(BALANCER_FLAGS).collect()
    }

    /// The flags of a web app.
    pub(crate) fn web_flags(&self) -> Vec<String> {
        self.arguments(WEB_FLAGS).collect()
    }

    /// The directory of the certificates.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// A shell command after which the client's commands and etcdctl connect as an administrator.
    pub(crate) fn export_command(&self) -> String {
        let words = ADMINISTRATOR_FLAGS.iter().map(|(flag, file)| {
            let variable = flag.trim_start_matches('-').to_uppercase();
            let path = self.dir.join(file).display().to_string();
            format!(
                "ETCDCTL_{variable}={}",
                shlex::try_quote(&path).unwrap_or_default()
            )
        });
        format!("export {}", words.collect::<Vec<_>>().join(" "))
    }

    /// The TLS settings of an administrator.
    pub(crate) fn administrator_tls(&self) -> kv_client::Tls {
        let file_of = |wanted: &str| {
            let (_, file) = ADMINISTRATOR_FLAGS
                .iter()
                .find(|(flag, _)| *flag == wanted)?;
            Some(self.dir.join(file))
        };
        kv_client::Tls {
            ca: file_of("--cacert"),
            cert: file_of("--cert"),
            key: file_of("--key"),
            insecure_skip_verify: false,
        }
    }
}

/// A CA that keeps its own files and the certificates that it issues in one directory.
struct CertificateAuthority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    expires_at: SystemTime,
}

impl CertificateAuthority {
    fn open_or_create(dir: &Path, name: &str) -> anyhow::Result<CertificateAuthority> {
        let cert = cert_path(dir, name);
        let key = key_path(dir, name);
        if !cert.exists() && !key.exists() {
            CertificateAuthority::create(dir, name)?;
        }

        let key_der =
            pem::private_key(&key).with_context(|| format!("cannot read {}", key.display()))?;
        let key_pair = KeyPair::try_from(&key_der)
            .with_context(|| format!("{} is not a private key", key.display()))?;

        let (expires_at, key_matches) = inspect_certificate(&cert, |certificate| {
            let unix_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
            let key_matches = certificate.public_key().raw == key_pair.subject_public_key_info();
            Ok((UNIX_EPOCH + Duration::from_secs(unix_s), key_matches))
        })?;
        ensure!(
            key_matches,
            "{} is not the key of {}",
            key.display(),
            cert.display()
        );
        ensure!(
            expires_at > SystemTime::now(),
            "{} has expired: move it and its key away, run this again, and distribute the new one",
            cert.display()
        );

        Ok(CertificateAuthority {
            dir: dir.to_owned(),
            issuer: Issuer::from_ca_cert_der(&read_first_certificate(&cert)?, key_pair)
                .with_context(|| format!("{} is not a CA certificate", cert.display()))?,
            expires_at,
        })
    }

    fn create(dir: &Path, name: &str) -> anyhow::Result<()> {
        let key = KeyPair::generate()?;
        let mut params = certificate_params(
            Some(&format!("Quorate {name}")),
            SystemTime::now() + DAY * CA_DAYS,
        );
        // A path length of 0 forbids intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let mut staged = StagedFiles::default();
        stage_cert_and_key(&mut staged, dir, name, &params.self_signed(&key)?, &key)?;
        staged.commit()
    }

    /// Issues a certificate for hosts or for a user. A user also gets a PKCS #12 file, which
    /// browsers can import.
    fn issue(
        &self,
        staged: &mut StagedFiles,
        name: &str,
        user: Option<&str>,
        hosts: &[String],
    ) -> anyhow::Result<()> {
        let key = KeyPair::generate()?;
        let mut params = certificate_params(
            user,
            self.expires_at
                .min(SystemTime::now() + DAY * CERTIFICATE_DAYS),
        );
        params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        let certificate = params.signed_by(&key, &self.issuer)?;
        stage_cert_and_key(staged, &self.dir, name, &certificate, &key)?;

        if let Some(user) = user {
            let bundle = pkcs12::create_bundle(
                &format!("Quorate {user}"),
                certificate.der(),
                key.serialized_der(),
            )
            .with_context(|| format!("cannot encrypt the key of {user}"))?;
            let (bundle_path, password_path) = pkcs12_and_password_paths(&self.dir, name);
            staged.write(&bundle_path, bundle.der, SECRET_FILE_MODE)?;
            // The password is not printed, because the output ends up in logs.
            staged.write(&password_path, bundle.password + "\n", SECRET_FILE_MODE)?;
        }
        Ok(())
    }
}

fn certificate_params(common_name: Option<&str>, expires_at: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "Quorate");
    if let Some(name) = common_name {
        params.distinguished_name.push(DnType::CommonName, name);
    }

    params.not_before = (SystemTime::now() - CLOCK_SKEW).into();
    params.not_after = expires_at.into();
    params
}

fn cert_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.pem"))
}

fn key_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}-key.pem"))
}

/// The PKCS #12 file of a user, and the file with its password.
fn pkcs12_and_password_paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (
        dir.join(format!("{name}.p12")),
        dir.join(format!("{name}.password")),
    )
}

fn stage_cert_and_key(
    staged: &mut StagedFiles,
    dir: &Path,
    name: &str,
    certificate: &rcgen::Certificate,
    key: &KeyPair,
) -> anyhow::Result<()> {
    staged.write(&key_path(dir, name), key.serialize_pem(), SECRET_FILE_MODE)?;
    staged.write(
        &cert_path(dir, name),
        certificate.pem(),
        CERTIFICATE_FILE_MODE,
    )
}

/// The local, existing and requested hosts, in this order and without duplicates.
fn merge_hosts(existing: &[String], requested: &[String]) -> Vec<String> {
    let mut hosts: Vec<String> = LOCAL_HOSTS.map(str::to_owned).into();
    for host in existing.iter().chain(requested) {
        if !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }
    hosts
}

/// The existing and requested users, and root.
///
/// Fails if the certificate of one user would have the same file name as the key of another.
fn merge_users(existing: &[String], requested: &[String]) -> anyhow::Result<BTreeSet<String>> {
    let mut users: BTreeSet<String> = existing.iter().chain(requested).cloned().collect();
    users.insert("root".to_owned());

    for user in &users {
        ensure!(
            !users.contains(&format!("{user}-key")),
            "the users {user} and {user}-key would share the file user-{user}-key.pem: choose another name"
        );
    }
    Ok(users)
}

/// The hosts of a certificate, or none if the file does not exist.
fn read_hosts(path: &Path) -> anyhow::Result<Vec<String>> {
    if !path.exists() {
        return Ok(Vec::new());
    }

    inspect_certificate(path, |certificate| {
        let names = certificate.subject_alternative_name()?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let hosts = names.map(|name| match name {
            GeneralName::DNSName(name) => Ok((*name).to_owned()),
            GeneralName::IPAddress(bytes) => Ok(decode_ip_address(bytes)?.to_string()),
            other => bail!("{} is for {other}, which is not a host", path.display()),
        });
        hosts.collect()
    })
}

/// The users who have certificates in this directory.
fn list_users(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut users = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let name = entry?.file_name();
        let user = name
            .to_str()
            .and_then(|name| name.strip_prefix("user-")?.strip_suffix(".pem"));
        // `user-NAME-key.pem` matches the pattern too, but only a certificate has a key beside it.
        if let Some(user) = user
            && key_path(dir, &format!("user-{user}")).exists()
        {
            users.push(user.to_owned());
        }
    }
    Ok(users)
}

fn decode_ip_address(bytes: &[u8]) -> anyhow::Result<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).context("an address has 4 or 16 bytes")
}

/// Parses the first certificate in a file, and returns what `extract` takes from it.
fn inspect_certificate<T>(
    path: &Path,
    extract: impl FnOnce(&X509Certificate<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let der = read_first_certificate(path)?;
    let (_, certificate) = X509Certificate::from_der(&der)
        .with_context(|| format!("{} is not a certificate", path.display()))?;
    extract(&certificate)
}

fn read_first_certificate(path: &Path) -> anyhow::Result<pem::CertificateDer<'static>> {
    let certificates =
        pem::certificates(path).with_context(|| format!("cannot read {}", path.display()))?;
    certificates.into_iter().next().context("no certificate")
}

#[cfg(test)]
mod tests {
    use clap::{Arg, Args as _, Command};

    use super::*;

    #[test]
    fn invalid_hosts_and_users_are_rejected() {
        for good in [
            "a",
            "kv.example.com",
            "10.0.0.1",
            "::1",
            "*.kv-node.quorate.svc",
        ] {
            assert_eq!(parse_host(good).as_deref(), Ok(good));
        }

        for bad in [
            "",
            "a:2379",
            "https://a",
            "*",
            "*.kv-node",
            "a b",
            "*.*.example.com",
        ] {
            assert!(parse_host(bad).is_err(), "{bad:?}");
        }

        assert!(
            parse_user("alice").is_ok()
                && parse_user("").is_err()
                && parse_user("../alice").is_err()
        );
    }

    #[test]
    fn the_certificates_of_all_users_are_renewed() {
        let dir = tempfile::tempdir().unwrap();
        Certs::generate(dir.path(), &[], &["alice".to_owned()]).unwrap();
        let cert = cert_path(dir.path(), "user-alice");
        let first = fs::read(&cert).unwrap();

        Certs::generate(dir.path(), &[], &[]).unwrap();

        assert_ne!(fs::read(&cert).unwrap(), first);
        assert_eq!(list_users(dir.path()).unwrap().len(), 2, "alice and root");
    }

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Runs the command, and returns the certificates of which it has replaced any file.
    fn generate_and_list_replaced(dir: &Path, hosts: &str, users: &str) -> Vec<String> {
        let paths = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let before: Vec<_> = paths.map(|path| (fs::read(&path).unwrap(), path)).collect();
        Certs::generate(dir, &words(hosts), &words(users)).unwrap();

        let mut names = BTreeSet::new();
        for (contents, path) in before {
            if fs::read(&path).unwrap() != contents {
                names.insert(
                    path.file_stem()
                        .unwrap()
                        .to_string_lossy()
                        .replace("-key", ""),
                );
            }
        }
        names.into_iter().collect()
    }

    #[test]
    fn a_certificate_for_a_user_replaces_no_other_files() {
        const ALL: &str = "client peer server user-alice user-root";
        for (hosts, users, expected) in [
            ("", "bob", ""),
            ("", "alice", "user-alice"),
            ("a", "bob", ""),
            ("b", "bob", "peer server"),
            ("a", "alice", ALL),
            ("a", "", ALL),
        ] {
            let dir = tempfile::tempdir().unwrap();
            Certs::generate(dir.path(), &words("a"), &words("alice")).unwrap();

            assert_eq!(
                generate_and_list_replaced(dir.path(), hosts, users),
                words(expected),
                "{hosts:?} {users:?}"
            );
            assert_eq!(dir.path().join("user-bob.p12").exists(), users == "bob");
        }
    }

    #[test]
    fn a_new_ca_renews_all_certificates() {
        let dir = tempfile::tempdir().unwrap();
        Certs::generate(dir.path(), &[], &[]).unwrap();
        for name in ["client-ca.pem", "client-ca-key.pem"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }

        assert_eq!(
            generate_and_list_replaced(dir.path(), "", "bob"),
            words("client peer server user-root")
        );
    }

    #[test]
    fn a_user_cannot_be_named_after_the_key_of_another() {
        let error = merge_users(&[], &words("root-key")).unwrap_err();
        assert!(error.to_string().contains("user-root-key.pem"), "{error}");
    }

    #[test]
    fn a_file_that_cannot_be_written_leaves_all_others_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        Certs::generate(dir.path(), &[], &[]).unwrap();
        // A directory takes the place of the temporary file for this certificate.
        fs::create_dir(dir.path().join("user-root.pem.new")).unwrap();
        let contents = || -> BTreeSet<_> {
            let paths = fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().path());
            paths.map(|path| (fs::read(&path).ok(), path)).collect()
        };
        let before = contents();

        Certs::generate(dir.path(), &[], &[]).unwrap_err();

        assert_eq!(contents(), before);
    }

    #[test]
    fn a_ca_without_its_key_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        Certs::generate(dir.path(), &[], &[]).unwrap();
        let cert = cert_path(dir.path(), "peer-ca");
        let key = key_path(dir.path(), "peer-ca");
        let ca = fs::read(&cert).unwrap();

        fs::rename(key_path(dir.path(), "client-ca"), &key).unwrap();
        let error_text = || format!("{:#}", Certs::generate(dir.path(), &[], &[]).unwrap_err());
        assert!(
            error_text().contains("cannot read") && error_text().contains("client-ca-key.pem"),
            "{}",
            error_text()
        );

        fs::copy(&key, key_path(dir.path(), "client-ca")).unwrap();
        let mismatch = error_text();
        assert!(
            mismatch.contains("peer-ca-key.pem is not the key of"),
            "{mismatch}"
        );

        assert_eq!(fs::read(&cert).unwrap(), ca);
    }

    /// The manifests set the environment variable of each flag that `quorate certs` prints, and
    /// contain no unknown variable.
    #[test]
    fn kubernetes_manifests_set_the_printed_flags() {
        let tls_overlay = include_str!("../../deploy/kubernetes/tls/kustomization.yaml");
        let programs = [
            (
                kv_node::cli::Args::augment_args(Command::new("node")),
                NODE_FLAGS,
            ),
            (
                loadbalancer::internals::AllFlags::augment_args(Command::new("balancer")),
                BALANCER_FLAGS,
            ),
            (
                webapp::internals::AllFlags::augment_args(Command::new("web")),
                WEB_FLAGS,
            ),
        ];
        let variable_of = |arg: &Arg| Some(arg.get_env()?.to_str()?.to_owned());

        // The overlay has one patch for each program, in the same order as `programs`.
        for ((program, flags), patch) in programs.iter().zip(tls_overlay.split("- target:").skip(1))
        {
            for (flag, file) in *flags {
                let arg = program
                    .get_arguments()
                    .find(|arg| arg.get_long() == flag.strip_prefix("--"));
                let value = if file.is_empty() {
                    "\"true\"".to_owned()
                } else {
                    format!("/certs/{file}")
                };
                let line = format!(
                    "{{name: {}, value: {value}}}",
                    arg.and_then(variable_of).unwrap()
                );
                assert!(patch.contains(&line), "{line}");
            }
        }

        let supported_variables: Vec<String> = programs
            .iter()
            .flat_map(|(program, _)| program.get_arguments().filter_map(variable_of))
            .collect();
        let manifests = [
            tls_overlay,
            include_str!("../../deploy/kubernetes/base/kv-node.yaml"),
            include_str!("../../deploy/kubernetes/front/loadbalancer.yaml"),
            include_str!("../../deploy/kubernetes/front/webapp.yaml"),
            include_str!("../../deploy/kubernetes/single/kustomization.yaml"),
        ];
        for rest in manifests.iter().flat_map(|text| text.split("{name: ")) {
            let name = rest.split(',').next().unwrap_or_default();
            assert!(
                !name.starts_with("QUORATE_")
                    || supported_variables
                        .iter()
                        .any(|supported| supported == name),
                "{name}"
            );
        }
    }

    #[test]
    fn a_long_command_is_broken_before_flags() {
        let words = [
            "quorate node",
            "--cert-file",
            "a file",
            "--client-cert-auth",
        ]
        .map(str::to_owned);
        assert_eq!(
            wrap_command(&words),
            "  quorate node --cert-file 'a file' --client-cert-auth"
        );

        let mut long = words.to_vec();
        long.extend(["--key-file".to_owned(), "k".repeat(80)]);
        assert!(
            wrap_command(&long).contains("auth \\\n    --key-file kkk"),
            "{}",
            wrap_command(&long)
        );
    }
}
