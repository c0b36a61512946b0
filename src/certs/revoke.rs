//! `quorate certs --revoke` and `--revoke-file`. They change only the lists and the ledger.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use kv_tls::internals::unix_now_s;

use super::authority::CertificateAuthority;
use super::files::{
    CLIENT_CA, PEER_CA, cert_path, inspect_certificate, read_first_certificate, read_serial,
};
use super::ledger::Ledger;
use super::list::RevocationList;
use super::staged::StagedFiles;

const NEXT_STEPS: &str = "Nodes and balancers read client-crl.pem as --client-crl-file, and nodes read peer-crl.pem as --peer-crl-file.\n\
     They load a changed file without a restart, and close the connections of revoked certificates.";

/// Revokes all certificates of `users`, and those in `files`. Returns a report for the operator.
pub(super) fn revoke(dir: &Path, users: &[String], files: &[PathBuf]) -> anyhow::Result<String> {
    let authorities = [
        CertificateAuthority::open(dir, CLIENT_CA)?,
        CertificateAuthority::open(dir, PEER_CA)?,
    ];
    let mut ledger = Ledger::read(dir)?;
    let lists = [
        RevocationList::read(&authorities[0], &mut ledger)?,
        RevocationList::read(&authorities[1], &mut ledger)?,
    ];

    let mut report = Vec::new();
    for user in users {
        report.push(revoke_user(dir, user, &mut ledger)?);
    }
    for file in files {
        report.push(revoke_file(dir, file, &authorities, &mut ledger)?);
    }

    let mut staged = StagedFiles::default();
    for list in lists {
        report.extend(list.stage_if_outdated(&ledger, &mut staged)?);
    }
    ledger.commit_with(staged)?;

    report.push(NEXT_STEPS.to_owned());
    Ok(report.join("\n"))
}

fn revoke_user(dir: &Path, user: &str, ledger: &mut Ledger) -> anyhow::Result<String> {
    // The ledger has skipped this file if it is damaged, or if its key was moved to its user.
    let path = cert_path(dir, &format!("user-{user}"));
    if path.exists() {
        ledger.record_issue(user, read_serial(&path)?);
    }

    let serials: Vec<_> = ledger.issued_to(user).cloned().collect();
    let count = serials.len();
    ensure!(
        count > 0,
        "{} has no certificate of the user {user}: check the name, or pass a copy of it with --revoke-file",
        dir.display()
    );

    for serial in serials {
        ledger.record_revocation(CLIENT_CA, serial, unix_now_s());
    }
    let plural = if count == 1 { "" } else { "s" };
    Ok(format!(
        "The user {user} is revoked, with {count} certificate{plural}. Renewals skip this user until --reissue."
    ))
}

fn revoke_file(
    dir: &Path,
    file: &Path,
    authorities: &[CertificateAuthority],
    ledger: &mut Ledger,
) -> anyhow::Result<String> {
    let shown = file.display();
    let der = read_first_certificate(file)?;
    let is_ca = inspect_certificate(file, |certificate| Ok(certificate.is_ca()))?;
    ensure!(
        !is_ca,
        "{shown} is a CA, which cannot be revoked: replace it"
    );
    let authority = authorities
        .iter()
        .find(|authority| authority.has_signed(&der))
        .with_context(|| format!("no CA in {} has issued {shown}", dir.display()))?;

    let serial = read_serial(file)?;
    let is_shared = ["server", "peer", "client"]
        .iter()
        .any(|name| read_serial(&cert_path(dir, name)).is_ok_and(|current| current == serial));
    ledger.record_revocation(authority.name, serial, unix_now_s());

    Ok(if is_shared {
        format!(
            "{shown} is revoked, but servers still use it. Renew the certificates and install them before the list."
        )
    } else {
        format!("{shown} is revoked.")
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kv_tls::internals::read_revocation_lists;
    use tempfile::TempDir;
    use x509_parser::prelude::{CertificateRevocationList, FromDer};

    use super::*;
    use crate::certs::{Certs, files::list_path};

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn directory_with_users() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        Certs::generate(dir.path(), &words("a"), &words("alice bob")).unwrap();
        dir
    }

    /// Whether the list of `ca` names a certificate. Also checks that `ca` has signed the list, and
    /// that it never expires.
    fn is_listed(dir: &Path, ca: &'static str, name: &str) -> bool {
        let der = &read_revocation_lists(&list_path(dir, ca)).unwrap()[0];
        assert!(CertificateAuthority::open(dir, ca).unwrap().has_signed(der));
        let (_, list) = CertificateRevocationList::from_der(der).unwrap();
        assert_eq!(list.next_update().unwrap().to_datetime().year(), 9999);

        let serial = read_serial(&cert_path(dir, name)).unwrap();
        list.iter_revoked_certificates()
            .any(|entry| *entry.serial() == serial)
    }

    fn copy(dir: &Path, name: &str, copy_name: &str) -> PathBuf {
        fs::copy(cert_path(dir, name), cert_path(dir, copy_name)).unwrap();
        cert_path(dir, copy_name)
    }

    #[test]
    fn revoking_a_user_includes_the_certificates_that_renewals_replaced() {
        let temp = directory_with_users();
        let dir = temp.path();
        // Earlier releases kept no ledger.
        fs::remove_file(dir.join("ledger.json")).unwrap();
        for name in ["first", "second"] {
            copy(dir, "user-alice", name);
            Certs::generate(dir, &[], &[]).unwrap();
        }

        revoke(dir, &words("alice"), &[]).unwrap();

        for name in ["first", "second", "user-alice"] {
            assert!(is_listed(dir, CLIENT_CA, name), "{name}");
        }
        assert!(!is_listed(dir, CLIENT_CA, "user-bob"));
        assert!(!is_listed(dir, PEER_CA, "peer"));
    }

    #[test]
    fn no_renewal_reissues_a_revoked_user_whichever_files_are_lost() {
        for lost in [
            "",
            "ledger.json",
            "client-crl.pem",
            "user-alice.pem user-alice-key.pem",
            "client-ca.pem client-ca-key.pem",
            "client-ca.pem client-ca-key.pem ledger.json",
        ] {
            let temp = directory_with_users();
            let dir = temp.path();
            copy(dir, "user-alice", "revoked");
            revoke(dir, &words("alice"), &[]).unwrap();
            for file in words(lost) {
                fs::remove_file(dir.join(file)).unwrap();
            }
            let before = fs::read(cert_path(dir, "user-alice")).ok();

            Certs::generate(dir, &[], &[]).unwrap();
            let error = Certs::generate(dir, &[], &words("alice")).unwrap_err();

            assert!(error.to_string().contains("alice is revoked"), "{lost}");
            assert_eq!(
                fs::read(cert_path(dir, "user-alice")).ok(),
                before,
                "{lost}"
            );
            assert!(is_listed(dir, CLIENT_CA, "revoked"), "{lost}");
        }
    }

    #[test]
    fn repeating_the_first_command_skips_revoked_users_and_says_so() {
        let temp = directory_with_users();
        let dir = temp.path();
        revoke(dir, &words("alice root"), &[]).unwrap();

        let certs = Certs::generate(dir, &words("a"), &words("alice bob")).unwrap();

        assert_eq!(certs.issued, words("server peer client user-bob"));
        let notices = certs.notices.join("\n");
        assert!(notices.contains("alice is revoked"), "{notices}");
        assert!(notices.contains("root is revoked"), "{notices}");
    }

    #[test]
    fn a_reissued_user_is_renewed_again_and_the_old_certificate_stays_revoked() {
        let temp = directory_with_users();
        let dir = temp.path();
        let alice = words("alice");
        copy(dir, "user-alice", "revoked");
        revoke(dir, &alice, &[]).unwrap();

        let reissue = Certs::issue(dir, &[], &alice, &alice).unwrap();
        let renewal = Certs::generate(dir, &[], &[]).unwrap();

        assert_eq!(reissue.issued, ["user-alice"]);
        assert!(renewal.issued.contains(&reissue.issued[0]) && renewal.notices.is_empty());
        assert!(is_listed(dir, CLIENT_CA, "revoked") && !is_listed(dir, CLIENT_CA, "user-alice"));
    }

    #[test]
    fn a_file_goes_on_the_list_of_its_ca_and_its_replacement_is_announced() {
        let temp = directory_with_users();
        let dir = temp.path();

        let report = revoke(dir, &[], &[copy(dir, "peer", "leaked")]).unwrap();
        let renewal = Certs::generate(dir, &[], &[]).unwrap();

        assert!(report.contains("servers still use it"), "{report}");
        assert!(renewal.notices[0].contains("peer.pem was revoked"));
        assert!(is_listed(dir, PEER_CA, "leaked") && !is_listed(dir, PEER_CA, "peer"));
        assert!(!is_listed(dir, CLIENT_CA, "leaked"));
    }

    #[test]
    fn a_mistake_revokes_nothing() {
        let [temp, other] = [directory_with_users(), directory_with_users()];
        let dir = temp.path();

        for (users, file, expected) in [
            ("bob carol", None, "no certificate of the user carol"),
            ("bob", Some(cert_path(other.path(), "client")), "no CA in"),
            ("bob", Some(cert_path(dir, CLIENT_CA)), "is a CA"),
        ] {
            let error = revoke(dir, &words(users), file.as_slice()).unwrap_err();

            assert!(error.to_string().contains(expected), "{error}");
            assert!(!is_listed(dir, CLIENT_CA, "user-bob"));
        }
    }

    #[test]
    fn a_renewal_stops_if_it_cannot_tell_who_is_revoked() {
        for file in ["client-crl.pem", "ledger.json"] {
            let temp = directory_with_users();
            fs::write(temp.path().join(file), "damaged").unwrap();

            let error = Certs::generate(temp.path(), &[], &[]).unwrap_err();

            assert!(error.to_string().contains(file), "{error}");
        }
    }
}
