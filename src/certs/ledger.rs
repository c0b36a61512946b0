//! The *ledger*, `ledger.json`: the serial numbers of all certificates of users, and of all revoked
//! certificates.
//!
//! A renewal overwrites a certificate that stays valid, so revoking a user needs more than the
//! current file. The ledger also keeps a revocation in force if the list is deleted, or overwritten
//! by another tool. Expired certificates stay in it, because a wrong clock could drop valid ones.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use x509_parser::num_bigint::BigUint;

use super::files::{CERTIFICATE_FILE_MODE, cert_path, list_users, read_serial};
use super::staged::StagedFiles;

/// Enough for a million certificates.
const FILE_BYTES_MAX: usize = 64 << 20;

/// Serial numbers, each with the time of its revocation in seconds since 1970.
pub(super) type RevocationTimes = BTreeMap<BigUint, u64>;

/// A serial number, which the file has in hexadecimal, as OpenSSL prints it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Serial(BigUint);

impl TryFrom<String> for Serial {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Serial, &'static str> {
        let number = BigUint::parse_bytes(text.as_bytes(), 16);
        number.map(Serial).ok_or("invalid serial number")
    }
}

impl From<Serial> for String {
    fn from(serial: Serial) -> String {
        format!("{:X}", serial.0)
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    #[serde(skip)]
    path: PathBuf,
    /// The certificates of each user, oldest first.
    users: BTreeMap<String, Vec<Serial>>,
    /// The revoked certificates of each CA. A `u32` keeps the times within the years of X.509.
    revoked: BTreeMap<String, BTreeMap<Serial, u32>>,
}

impl Ledger {
    /// Reads the ledger, and adds the certificates in the directory: earlier releases kept none.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Ledger> {
        let path = dir.join("ledger.json");
        let context = || format!("cannot read {}", path.display());
        let mut ledger = match kv_input::read_text(&path, FILE_BYTES_MAX) {
            Ok(text) => serde_json::from_str(&text).with_context(context)?,
            Err(error) if error.kind() == ErrorKind::NotFound => Ledger::default(),
            Err(error) => return Err(error).with_context(context),
        };
        ledger.path = path;

        for user in list_users(dir)? {
            // A renewal replaces a damaged file, so that is not an error.
            if let Ok(serial) = read_serial(&cert_path(dir, &format!("user-{user}"))) {
                ledger.record_issue(&user, serial);
            }
        }
        Ok(ledger)
    }

    /// Saves the ledger before the other files, so that a crash leaves none of them unrecorded.
    pub(super) fn commit_with(&self, others: StagedFiles) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";

        let mut staged = StagedFiles::default();
        staged.write(&self.path, text, CERTIFICATE_FILE_MODE)?;
        staged.append(others);
        staged.commit()
    }

    pub(super) fn record_issue(&mut self, user: &str, serial: BigUint) {
        let serial = Serial(serial);
        let serials = self.users.entry(user.to_owned()).or_default();
        if !serials.contains(&serial) {
            serials.push(serial);
        }
    }

    /// The serial numbers of a user's certificates, oldest first.
    pub(super) fn issued_to<'a>(
        &'a self,
        user: &str,
    ) -> impl Iterator<Item = &'a BigUint> + use<'a> {
        self.users.get(user).into_iter().flatten().map(|it| &it.0)
    }

    /// Keeps the earlier time if the certificate is already revoked.
    pub(super) fn record_revocation(&mut self, ca: &str, serial: BigUint, unix_s: i64) {
        let revoked = self.revoked.entry(ca.to_owned()).or_default();
        let time = u32::try_from(unix_s).unwrap_or_default();
        revoked.entry(Serial(serial)).or_insert(time);
    }

    pub(super) fn is_revoked(&self, ca: &str, serial: &BigUint) -> bool {
        let revoked = self.revoked.get(ca);
        revoked.is_some_and(|revoked| revoked.contains_key(&Serial(serial.clone())))
    }

    pub(super) fn revoked_by(&self, ca: &str) -> RevocationTimes {
        let revoked = self.revoked.get(ca).into_iter().flatten();
        revoked
            .map(|(serial, unix_s)| (serial.0.clone(), u64::from(*unix_s)))
            .collect()
    }
}
