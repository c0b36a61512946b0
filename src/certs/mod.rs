//! `quorate certs`: creates two CAs, and the certificates of nodes, clients and administrators.
//!
//! Members have a separate CA, because anyone with a certificate from it can read and change
//! everything. Existing CAs are reused, renewed certificates keep their hosts, and keys are never
//! readable by other users.
//!
//! Each CA has a revocation list from the start, because servers need its flag at their own start.
//! A revoked user gets a new certificate only with `--reissue`: renewal scripts repeat `--user`.

mod authority;
mod files;
mod ledger;
mod list;
mod pkcs12;
mod revoke;
mod scope;
mod staged;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use kv_process::{outln, private};
use kv_tls::ServerName;

use self::authority::CertificateAuthority;
use self::files::{
    CLIENT_CA, PEER_CA, cert_path, inspect_certificate, list_users, pkcs12_and_password_paths,
    read_hosts, read_serial,
};
use self::ledger::Ledger;
use self::list::RevocationList;
use self::scope::RenewalScope;
use self::staged::StagedFiles;

/// The hosts under which every server can be reached on its own machine.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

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
/// Printed after the flags of a node, and of a balancer. The Kustomize component `tls` leaves them
/// out, because existing secrets lack the files; `revocation` sets them.
const NODE_LIST_FLAGS: TlsFlags = &[
    ("--client-crl-file", "client-crl.pem"),
    ("--peer-crl-file", "peer-crl.pem"),
];
const BALANCER_LIST_FLAGS: TlsFlags = &[("--client-crl-file", "client-crl.pem")];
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
    /// Revoke all certificates of these users, and stop renewing them
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = parse_user, conflicts_with_all = ISSUING_FLAGS)]
    revoke: Vec<String>,
    /// Revoke the certificate in this file, such as a copy of an earlier client.pem or peer.pem
    #[arg(long, value_name = "FILE", conflicts_with_all = ISSUING_FLAGS)]
    revoke_file: Vec<PathBuf>,
    /// Like --user, but also for revoked users. Their earlier certificates stay revoked
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', value_parser = parse_user)]
    reissue: Vec<String>,
}

const ISSUING_FLAGS: [&str; 3] = ["host", "user", "reissue"];

/// Creates or revokes certificates, and prints what to do with the files.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if args.revoke.is_empty() && args.revoke_file.is_empty() {
        let users = [args.user.as_slice(), &args.reissue].concat();
        return print_usage(&Certs::issue(&args.dir, &args.host, &users, &args.reissue)?);
    }

    let report = revoke::revoke(&args.dir, &args.revoke, &args.revoke_file)?;
    outln!("{report}");
    Ok(())
}

fn print_usage(certs: &Certs) -> anyhow::Result<()> {
    let summary = [&[certs.summary()?], certs.notices.as_slice()]
        .concat()
        .join("\n");
    let format_command = |program: &str, flags: TlsFlags, list_flags: TlsFlags| {
        // A CA that may not sign lists has none.
        let lists = list_flags
            .chunks(1)
            .filter(|list| certs.dir.join(list[0].1).exists());
        let words = std::iter::once(program.to_owned())
            .chain(certs.arguments(flags))
            .chain(lists.flat_map(|list| certs.arguments(list)));
        wrap_command(&words.collect::<Vec<_>>())
    };
    let (bundle_path, password_path) = pkcs12_and_password_paths(&certs.dir, "user-root");

    outln!(
        "{summary}\n\
         To renew all certificates, run this again without --user. --host and --user add more. The CAs are kept.\n\
         To lock a user out, run it with --revoke NAME.\n\n\
         Each node, with https:// in its URLs:\n\n{}\n\n\
         A balancer, with https:// in --seed:\n\n{}\n\n\
         A web app, with https:// in --endpoints:\n\n{}\n\n\
         Administrators, as the user root on a direct connection to a node (etcdctl takes the same flags):\n\n{}\n\n\
         For the console, import {} into a browser. Its password is in {}.\n\n\
         Copy to each machine only the files that its command names. Keep client-ca-key.pem and peer-ca-key.pem here: they can\n\
         issue certificates with full access.",
        format_command("quorate node", NODE_FLAGS, NODE_LIST_FLAGS),
        format_command("quorate balancer", BALANCER_FLAGS, BALANCER_LIST_FLAGS),
        format_command("quorate web", WEB_FLAGS, &[]),
        format_command(
            "quorate get greeting --endpoints https://NODE:2379",
            ADMINISTRATOR_FLAGS,
            &[]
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
    /// What the operator must know about revoked certificates, changed lists and expiring CAs.
    notices: Vec<String>,
}

/// A certificate that is not that of a CA.
struct Leaf<'a> {
    authority: &'a CertificateAuthority,
    name: String,
    user: Option<&'a str>,
    hosts: &'a [String],
}

impl<'a> Leaf<'a> {
    /// All that a directory with these hosts and users has.
    fn all(
        client_ca: &'a CertificateAuthority,
        peer_ca: &'a CertificateAuthority,
        hosts: &'a [String],
        users: &'a BTreeSet<String>,
    ) -> Vec<Leaf<'a>> {
        let for_program = |authority, name: &str, hosts| Leaf {
            authority,
            name: name.to_owned(),
            user: None,
            hosts,
        };
        let mut leaves = vec![
            // The server certificate is also a client certificate, because etcd's servers connect
            // to themselves.
            for_program(client_ca, "server", hosts),
            for_program(peer_ca, "peer", hosts),
            // Without a common name, so that a server that presents it on behalf of its clients is
            // not taken for a user.
            for_program(client_ca, "client", &[]),
        ];

        leaves.extend(users.iter().map(|user| Leaf {
            authority: client_ca,
            name: format!("user-{user}"),
            user: Some(user),
            hosts: &[],
        }));
        leaves
    }

    /// Whether its latest certificate has been revoked, even if the file was deleted since.
    fn is_revoked(&self, dir: &Path, ledger: &Ledger) -> bool {
        // A renewal replaces a damaged file, so that is not an error.
        let in_file = read_serial(&cert_path(dir, &self.name)).ok();
        let latest = in_file
            .as_ref()
            .or_else(|| ledger.issued_to(self.user?).last());
        latest.is_some_and(|serial| ledger.is_revoked(self.authority.name, serial))
    }
}

impl Certs {
    /// Issues certificates for these hosts and users, and renews the existing ones that are in the
    /// [`RenewalScope`] of the request. Creates the CAs and their lists if there are none.
    ///
    /// # Errors
    /// If an existing CA cannot be used, or a file cannot be written.
    pub(crate) fn generate(
        dir: &Path,
        hosts: &[String],
        users: &[String],
    ) -> anyhow::Result<Certs> {
        Certs::issue(dir, hosts, users, &[])
    }

    /// Like [`Certs::generate`]. Of the revoked users, only those in `reissued` get a certificate.
    fn issue(
        dir: &Path,
        hosts: &[String],
        users: &[String],
        reissued: &[String],
    ) -> anyhow::Result<Certs> {
        private::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let has_cas = cert_path(dir, CLIENT_CA).exists() && cert_path(dir, PEER_CA).exists();
        let client_ca = CertificateAuthority::open_or_create(dir, CLIENT_CA)?;
        let peer_ca = CertificateAuthority::open_or_create(dir, PEER_CA)?;
        let mut ledger = Ledger::read(dir)?;
        let lists = [
            RevocationList::read(&client_ca, &mut ledger)?,
            RevocationList::read(&peer_ca, &mut ledger)?,
        ];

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

        // The new contents wait in temporary files until `commit`, so that a full disk cannot leave
        // a certificate with the wrong key.
        let mut staged = StagedFiles::default();
        let mut certs = Certs {
            dir: dir.to_owned(),
            hosts: hosts.clone(),
            issued: Vec::new(),
            not_renewed: Vec::new(),
            notices: Vec::new(),
        };
        for leaf in Leaf::all(&client_ca, &peer_ca, &hosts, &users) {
            if certs.admit(&leaf, &scope, reissued, &ledger)? {
                let serial =
                    leaf.authority
                        .issue(&mut staged, &leaf.name, leaf.user, leaf.hosts)?;
                if let Some(user) = leaf.user {
                    ledger.record_issue(user, serial);
                }
                certs.issued.push(leaf.name);
            }
        }

        for list in lists {
            certs
                .notices
                .extend(list.stage_if_outdated(&ledger, &mut staged)?);
        }
        certs.note_if_expiring(&client_ca)?;
        certs.note_if_expiring(&peer_ca)?;
        ledger.commit_with(staged)?;
        Ok(certs)
    }

    /// Adds a notice if a CA limits the validity of its certificates, which no renewal can extend.
    fn note_if_expiring(&mut self, authority: &CertificateAuthority) -> anyhow::Result<()> {
        if authority.shortens_certificates() {
            let name = authority.name;
            let last_day = self.last_valid_day(&[name.to_owned()])?;
            self.notices.push(format!(
                "{name}.pem expires on {last_day}, and no certificate from it lasts longer: see \"Replacing the CAs\" in the manual."
            ));
        }
        Ok(())
    }

    /// Decides whether to issue a certificate, and notes the reason for the summary.
    ///
    /// Fails for a revoked user who was asked for by name, except in a renewal of all certificates.
    fn admit(
        &mut self,
        leaf: &Leaf<'_>,
        scope: &RenewalScope<'_>,
        reissued: &[String],
        ledger: &Ledger,
    ) -> anyhow::Result<bool> {
        let is_in_scope = scope.includes(leaf.user, leaf.hosts);
        let is_revoked = leaf.is_revoked(&self.dir, ledger);

        if let Some(user) = leaf.user
            && is_revoked
            && !reissued.iter().any(|name| name == user)
        {
            let notice = format!(
                "The user {user} is revoked, and gets no new certificate without --reissue."
            );
            ensure!(
                !is_in_scope || matches!(scope, RenewalScope::All),
                "{notice}"
            );
            self.notices.extend(is_in_scope.then_some(notice));
            return Ok(false);
        }

        if !is_in_scope && cert_path(&self.dir, &leaf.name).exists() {
            self.not_renewed.push(leaf.name.clone());
            return Ok(false);
        }

        if is_revoked {
            let name = &leaf.name;
            self.notices.push(format!(
                "{name}.pem was revoked. Its replacement has a new key, and is valid."
            ));
        }
        Ok(true)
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
