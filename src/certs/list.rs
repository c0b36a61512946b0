//! Keeps the revocation list of a CA in step with the ledger.
//!
//! Revocations that another tool has put on the list are copied to the ledger. The file is replaced
//! only if it lacks a revocation, or if its CA was replaced.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use kv_tls::internals::read_revocation_lists;
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::authority::CertificateAuthority;
use super::files::CERTIFICATE_FILE_MODE;
use super::ledger::Ledger;
use super::staged::StagedFiles;

/// What the file with a CA's revocation list contains. That can be several lists.
pub(super) struct RevocationList<'a> {
    authority: &'a CertificateAuthority,
    /// The serial numbers on the lists that this CA has signed. `None` if it has signed none.
    serials: Option<BTreeSet<BigUint>>,
    /// The highest number of any list.
    number: BigUint,
    /// Whether a list has an issuer with another name, for which this CA cannot speak.
    has_other_issuer: bool,
}

impl<'a> RevocationList<'a> {
    /// Reads the file if it exists, and records its revocations in the ledger.
    pub(super) fn read(
        authority: &'a CertificateAuthority,
        ledger: &mut Ledger,
    ) -> anyhow::Result<RevocationList<'a>> {
        let mut file = RevocationList {
            authority,
            serials: None,
            number: BigUint::default(),
            has_other_issuer: false,
        };
        let path = authority.list_path();
        if !path.exists() {
            return Ok(file);
        }

        let context = || format!("cannot read {}", path.display());
        for der in read_revocation_lists(&path).with_context(context)? {
            file.add(&der, ledger).with_context(context)?;
        }
        Ok(file)
    }

    fn add(&mut self, der: &[u8], ledger: &mut Ledger) -> anyhow::Result<()> {
        let (_, list) = CertificateRevocationList::from_der(der)
            .ok()
            .context("it contains an invalid revocation list")?;
        if !self.authority.has_name(list.issuer().as_raw())? {
            self.has_other_issuer = true;
            return Ok(());
        }

        // This includes the list of a former CA with the same name, whose users stay revoked.
        for entry in list.iter_revoked_certificates() {
            let unix_s = entry.revocation_date.timestamp();
            ledger.record_revocation(self.authority.name, entry.serial().clone(), unix_s);
        }
        if let Some(number) = list.crl_number().filter(|number| **number > self.number) {
            self.number.clone_from(number);
        }

        if self.authority.has_signed(der) {
            let serials = list
                .iter_revoked_certificates()
                .map(|it| it.serial().clone());
            self.serials.get_or_insert_default().extend(serials);
        }
        Ok(())
    }

    /// Writes a new list if the file is missing or outdated. Returns a notice for the operator,
    /// unless it is the first list and empty.
    pub(super) fn stage_if_outdated(
        &self,
        ledger: &Ledger,
        staged: &mut StagedFiles,
    ) -> anyhow::Result<Option<String>> {
        let revoked = ledger.revoked_by(self.authority.name);
        let can_sign = self.authority.may_sign_lists() && !self.has_other_issuer;
        let is_current = match &self.serials {
            Some(listed) => revoked.keys().all(|serial| listed.contains(serial)),
            // Without revocations, a list that cannot be written must not stop a renewal.
            None => revoked.is_empty() && !can_sign,
        };
        if is_current {
            return Ok(None);
        }

        let path = self.authority.list_path();
        let shown = path.display();
        ensure!(
            !self.has_other_issuer,
            "{shown} contains the list of another CA: move that list to a file of its own"
        );
        ensure!(
            can_sign,
            "{}.pem cannot revoke certificates: its key usage lacks cRLSign",
            self.authority.name
        );

        let list = self
            .authority
            .sign_list(&(&self.number + 1_u32), &revoked)?;
        staged.write(&path, list, CERTIFICATE_FILE_MODE)?;
        Ok((path.exists() || !revoked.is_empty()).then(|| {
            format!("{shown} has changed. It takes effect once you install it on every server that uses it.")
        }))
    }
}
