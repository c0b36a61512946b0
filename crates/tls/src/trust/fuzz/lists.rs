//! Checks revocation lists, for a fuzz target and its property test. x509-parser serves as the
//! oracle for the entries, which webpki reads in a handshake.

use std::{sync::LazyLock, time::Duration};

use rcgen::{
    CertificateRevocationListParams, Issuer, KeyIdMethod, RevokedCertParams, SerialNumber,
    SigningKey, date_time_ymd,
};
use rustls::{
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use x509_parser::{prelude::FromDer, revocation_list::CertificateRevocationList};

use super::{
    NOW_S, ROOT_KEY, ca_params, issue_from_root, leaf_params, parse_certificate, replace_signature,
};
use crate::{
    RevocationFile,
    trust::{AllowedCertificates, ClientVerifier, TrustStore, build_root_store},
};

const CLIENT_SERIAL: u64 = 7;

static ROOT: LazyLock<CertificateDer<'static>> = LazyLock::new(|| {
    let root = ca_params("root").self_signed(&*ROOT_KEY);
    root.expect("valid parameters").der().clone()
});
static CLIENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut params = leaf_params("client");
    params.serial_number = Some(SerialNumber::from(CLIENT_SERIAL));
    issue_from_root(&params)
});

/// The fuzz target. Loads the input as a revocation list, first unchanged and then with a valid
/// signature, and presents a client's certificate.
///
/// # Panics
/// If a list that names the client is loaded but has no effect, or if the client is rejected
/// because of a list that its CA has not signed.
pub fn revocation_list(input: &[u8]) {
    check_list(input);
    if let Some(signed) = replace_signature(input, &ROOT_KEY) {
        check_list(&signed);
    }
}

/// The fuzzer's initial inputs: lists with and without the client, and one of another CA.
pub fn revocation_list_seeds() -> Vec<Vec<u8>> {
    vec![
        issue_list("root", &[]),
        issue_list("root", &[1, u64::MAX]),
        issue_list("root", &[1, CLIENT_SERIAL, 300]),
        issue_list("other", &[CLIENT_SERIAL]),
    ]
}

fn check_list(der: &[u8]) {
    let Some(is_accepted) = is_client_accepted(der) else {
        return;
    };
    let (_, list) = CertificateRevocationList::from_der(der).expect("the list was loaded");
    let client = parse_certificate(&CLIENT).expect("a valid certificate");
    let is_from_root = list.issuer().as_raw() == client.issuer().as_raw();

    if is_accepted {
        let mut entries = list.iter_revoked_certificates();
        let is_listed = entries.any(|entry| entry.raw_serial() == client.raw_serial());
        assert!(!(is_from_root && is_listed), "a revoked client is accepted");
    } else {
        let signature = ROOT_KEY.sign(list.tbs_cert_list.as_ref());
        assert!(is_from_root, "the list of another CA has an effect");
        assert_eq!(
            list.signature_value.data.to_vec(),
            signature.expect("Ed25519 signs anything")
        );
    }
}

/// `None` if the list is refused when it is loaded.
fn is_client_accepted(list: &[u8]) -> Option<bool> {
    let file = RevocationFile {
        flag: "--client-crl-file",
        path: "list.crl".into(),
    };
    let certificates = vec![CertificateDer::clone(&ROOT)];
    let revocations = file.apply(&[list.to_vec()], &certificates).ok()?;
    assert!(
        !revocations.includes_trusted(&certificates[0]),
        "a root is never revoked"
    );

    let trusted = TrustStore {
        issuers: build_root_store(&certificates).expect("a valid certificate"),
        certificates,
        subjects: Vec::new(),
        revocations,
    };
    let verifier = ClientVerifier::new(
        trusted,
        AllowedCertificates::default(),
        default_provider().into(),
    )
    .expect("no file is read");

    let client = CertificateDer::from(CLIENT.as_slice());
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW_S.into()));
    Some(verifier.verify_client_cert(&client, &[], now).is_ok())
}

/// A list with the root's signature, whichever issuer it names.
fn issue_list(issuer: &str, serials: &[u64]) -> Vec<u8> {
    let revoked = serials.iter().map(|serial| RevokedCertParams {
        serial_number: SerialNumber::from(*serial),
        revocation_time: date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    });
    let params = CertificateRevocationListParams {
        this_update: date_time_ymd(2026, 1, 1),
        next_update: date_time_ymd(2036, 1, 1),
        crl_number: SerialNumber::from(1_u64),
        issuing_distribution_point: None,
        revoked_certs: revoked.collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };

    let list = params.signed_by(&Issuer::new(ca_params(issuer), &*ROOT_KEY));
    list.expect("valid parameters").der().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fuzz target's twin: a property test that runs the same function without a fuzzer.
    #[test]
    fn twin() {
        let seeds = revocation_list_seeds();
        let outcomes: Vec<_> = seeds.iter().map(|list| is_client_accepted(list)).collect();
        assert_eq!(outcomes, [Some(true), Some(true), Some(false), Some(true)]);

        quorate_fuzzing::run_as_property_test("revocation-list", seeds, revocation_list);
    }
}
