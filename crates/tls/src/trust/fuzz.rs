//! Checks the rewriting of certificates (`stand_in`), for the fuzz target and its property test.
//!
//! The CAs have fixed Ed25519 keys, whose signatures are deterministic. So a certificate is genuine
//! exactly if signing it again gives the same bytes. That check does not depend on the verifier.
//!
//! A *stand-in* is an equivalent copy of a certificate, in a form that webpki accepts.

mod lists;

use std::{sync::LazyLock, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, SigningKey,
};
use rustls::{
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, UnixTime},
    server::danger::ClientCertVerifier,
};
use x509_parser::{
    certificate::X509Certificate,
    oid_registry::{
        OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_CERTIFICATE_POLICIES,
        OID_X509_EXT_EXTENDED_KEY_USAGE,
    },
    prelude::FromDer,
};

pub use self::lists::{revocation_list, revocation_list_seeds};
use super::{AllowedCertificates, ClientVerifier, Revocations, TrustStore, build_root_store};
use crate::{
    der::{self, BIT_STRING, SEQUENCE},
    stand_in::StandIn,
};

/// The algorithm identifier of Ed25519 (RFC 8410).
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
/// The bytes that precede an Ed25519 private key in PKCS #8.
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The time of every handshake, in seconds since 1970.
const NOW_S: u32 = 1_800_000_000;

static ROOT_KEY: LazyLock<KeyPair> = LazyLock::new(|| key_from_seed(1));
static INTERMEDIATE_KEY: LazyLock<KeyPair> = LazyLock::new(|| key_from_seed(2));
static VERIFIER: LazyLock<ClientVerifier> = LazyLock::new(|| {
    let root = ca_params("root")
        .self_signed(&*ROOT_KEY)
        .expect("valid parameters");
    let certificates = vec![root.der().clone()];
    let trusted = TrustStore {
        issuers: build_root_store(&certificates).expect("a valid certificate"),
        certificates,
        subjects: Vec::new(),
        revocations: Revocations::default(),
    };
    ClientVerifier::new(
        trusted,
        AllowedCertificates::default(),
        default_provider().into(),
    )
    .expect("no file is read")
});

/// The fuzz target. Splits the input into certificates and presents them as the chain of a client:
/// first unchanged, then with valid signatures.
///
/// # Panics
/// If a stand-in differs in meaning from its original, or if a client is accepted whose certificate
/// no CA has signed.
pub fn certificate(input: &[u8]) {
    let chain: Vec<Vec<u8>> = match der::parse_elements(input) {
        Some(elements) if !elements.is_empty() => elements
            .iter()
            .map(|element| element.encoded.to_vec())
            .collect(),
        _ => vec![input.to_vec()],
    };

    for certificate in &chain {
        let is_leaf = true;
        assert_stand_in_is_equivalent(
            certificate,
            &StandIn::for_leaf(certificate).certificate,
            is_leaf,
        );
        let is_leaf = false;
        assert_stand_in_is_equivalent(
            certificate,
            &StandIn::for_issuer(certificate).certificate,
            is_leaf,
        );
    }
    assert_accepted_only_if_genuine(&chain);

    // Random input hardly ever has valid signatures, so sign it to reach the remaining checks.
    let signed = chain.iter().enumerate().map(|(index, certificate)| {
        let is_last = index + 1 == chain.len();
        replace_signature(
            certificate,
            if is_last {
                &ROOT_KEY
            } else {
                &INTERMEDIATE_KEY
            },
        )
    });
    if let Some(signed) = signed.collect::<Option<Vec<_>>>() {
        assert_accepted_only_if_genuine(&signed);
    }
}

/// The fuzzer's initial inputs: chains with each form that is rewritten, and some that are refused
/// in spite of valid signatures.
pub fn seeds() -> Vec<Vec<u8>> {
    let chains = accepted_chains().into_iter().chain(rejected_chains());
    chains.map(|chain| chain.concat()).collect()
}

/// Asserts that a stand-in differs from its original only by the version, or by omitting extensions
/// that restrict nothing.
fn assert_stand_in_is_equivalent(original: &[u8], copy: &[u8], is_leaf: bool) {
    if original == copy {
        return;
    }

    let original = parse_certificate(original).expect("a malformed certificate is not rewritten");
    let copy = parse_certificate(copy).expect("a stand-in is well-formed");
    assert_eq!(original.raw_serial(), copy.raw_serial());
    assert_eq!(original.issuer(), copy.issuer());
    assert_eq!(original.subject(), copy.subject());
    assert_eq!(original.validity(), copy.validity());
    assert_eq!(original.public_key(), copy.public_key());
    assert_eq!(original.signature_value, copy.signature_value);
    assert!(is_leaf || original.version() == copy.version());

    let allows_any_use =
        matches!(original.extended_key_usage(), Ok(Some(usage)) if usage.value.any);
    let mut copied_extensions = copy.extensions().iter().peekable();
    for extension in original.extensions() {
        let may_be_missing = extension.oid == OID_X509_EXT_CERTIFICATE_POLICIES
            || extension.oid == OID_X509_EXT_BASIC_CONSTRAINTS && is_leaf
            || extension.oid == OID_X509_EXT_EXTENDED_KEY_USAGE && allows_any_use;
        assert!(
            copied_extensions.next_if_eq(&extension).is_some() || may_be_missing,
            "{extension:?} is lost"
        );
    }
    assert_eq!(copied_extensions.next(), None, "no extension is added");
}

/// Asserts that the verifier accepts a chain only if its leaf is valid for clients and was signed
/// by the root, or by an intermediate CA that the root has signed.
fn assert_accepted_only_if_genuine(chain: &[Vec<u8>]) {
    if !is_accepted(chain) {
        return;
    }

    let is_signed_by = |certificate: &Vec<u8>, key: &KeyPair| {
        replace_signature(certificate, key).as_ref() == Some(certificate)
    };
    // x509-parser refuses some fields that webpki has no need to read, so only the signature is
    // checked for a certificate that cannot be parsed.
    let has_genuine_intermediate = chain[1..].iter().any(|issuer| {
        is_signed_by(issuer, &ROOT_KEY)
            && parse_certificate(issuer)
                .is_none_or(|issuer| may_be_ca(&issuer) && is_valid_for_clients(&issuer))
    });

    assert!(
        is_signed_by(&chain[0], &ROOT_KEY)
            || is_signed_by(&chain[0], &INTERMEDIATE_KEY) && has_genuine_intermediate,
        "no CA has signed these bytes"
    );
    assert!(parse_certificate(&chain[0]).is_none_or(|leaf| is_valid_for_clients(&leaf)));
}

/// Whether a certificate is marked as a CA, or x509-parser cannot read its basic constraints and
/// so cannot contradict webpki.
fn may_be_ca(certificate: &X509Certificate<'_>) -> bool {
    certificate.is_ca() || certificate.basic_constraints().is_err()
}

fn is_valid_for_clients(certificate: &X509Certificate<'_>) -> bool {
    let validity = certificate.validity();
    let usage = certificate.extended_key_usage().ok().flatten();
    (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&NOW_S.into())
        && usage.is_none_or(|usage| usage.value.any || usage.value.client_auth)
}

fn is_accepted(chain: &[Vec<u8>]) -> bool {
    let chain: Vec<_> = chain
        .iter()
        .map(|bytes| CertificateDer::from(&bytes[..]))
        .collect();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW_S.into()));
    VERIFIER
        .verify_client_cert(&chain[0], &chain[1..], now)
        .is_ok()
}

fn parse_certificate(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    Some(X509Certificate::from_der(certificate).ok()?.1)
}

fn key_from_seed(seed: u8) -> KeyPair {
    KeyPair::try_from([PKCS8_PREFIX, &[seed; 32]].concat()).expect("any 32 bytes are a key")
}

/// Builds a certificate from its signed part (`TBSCertificate`). The zero before the signature is
/// the number of unused bits in the BIT STRING.
fn sign(signed: &[u8], key: &KeyPair) -> Vec<u8> {
    let signature = key.sign(signed).expect("Ed25519 signs anything");
    der::encode_element(
        SEQUENCE,
        &[
            signed,
            ED25519,
            &der::encode_element(BIT_STRING, &[&[0], &signature]),
        ],
    )
}

/// Signs a certificate again with `key`. `None` if it is not a DER sequence with a first element.
fn replace_signature(certificate: &[u8], key: &KeyPair) -> Option<Vec<u8>> {
    Some(sign(
        der::parse_sequence(certificate)?.first()?.encoded,
        key,
    ))
}

fn leaf_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).expect("a valid name");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = leaf_params(name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn with_usage(mut params: CertificateParams, usage: ExtendedKeyUsagePurpose) -> CertificateParams {
    params.extended_key_usages.push(usage);
    params
}

fn with_critical_policy(mut params: CertificateParams) -> CertificateParams {
    let any_policy = b"\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00";
    // 2.5.29.32 is the OID of the `certificatePolicies` extension.
    let mut policies = CustomExtension::from_oid_content(&[2, 5, 29, 32], any_policy.to_vec());
    policies.set_criticality(true);
    params.custom_extensions.push(policies);
    params
}

/// Issues a certificate that the root has signed. It always certifies the key of the intermediate
/// CA, so that it can serve as either a leaf or an intermediate certificate.
fn issue_from_root(params: &CertificateParams) -> Vec<u8> {
    let certificate = params.signed_by(
        &*INTERMEDIATE_KEY,
        &Issuer::new(ca_params("root"), &*ROOT_KEY),
    );
    certificate.expect("valid parameters").der().to_vec()
}

fn issue_from_intermediate(params: &CertificateParams) -> Vec<u8> {
    let leaf_key = key_from_seed(3);
    let certificate = params.signed_by(
        &leaf_key,
        &Issuer::new(ca_params("intermediate"), &*INTERMEDIATE_KEY),
    );
    certificate.expect("valid parameters").der().to_vec()
}

/// Issues a certificate of version 1 by cutting down one of version 3, the only one rcgen writes.
fn issue_version_1(name: &str) -> Vec<u8> {
    let version_3 = issue_from_root(&leaf_params(name));
    let fields =
        der::parse_sequence(&version_3).and_then(|parts| der::parse_sequence(parts[0].encoded));
    let fields: Vec<_> = fields
        .expect("a valid certificate")
        .iter()
        .map(|field| field.encoded)
        .collect();
    // Version 1 has the six fields from the serial number to the public key. It lacks the version
    // before them, and the extensions after them.
    sign(&der::encode_element(SEQUENCE, &fields[1..7]), &ROOT_KEY)
}

fn accepted_chains() -> Vec<Vec<Vec<u8>>> {
    let params_needing_rewrite =
        |name| with_critical_policy(with_usage(ca_params(name), ExtendedKeyUsagePurpose::Any));
    vec![
        vec![issue_from_root(&leaf_params("plain"))],
        vec![issue_version_1("old")],
        vec![issue_from_root(&with_usage(
            ca_params("ca"),
            ExtendedKeyUsagePurpose::ClientAuth,
        ))],
        vec![issue_from_root(&with_usage(
            leaf_params("any"),
            ExtendedKeyUsagePurpose::Any,
        ))],
        vec![issue_from_root(&with_critical_policy(leaf_params(
            "policy",
        )))],
        vec![
            issue_from_intermediate(&params_needing_rewrite("leaf")),
            issue_from_root(&params_needing_rewrite("intermediate")),
        ],
    ]
}

/// Chains with valid signatures that must be refused: an expired leaf, a leaf that is only for
/// servers, and two whose intermediate certificate is not marked as a CA.
fn rejected_chains() -> Vec<Vec<Vec<u8>>> {
    let leaf = issue_from_intermediate(&leaf_params("leaf"));
    let mut expired = ca_params("expired");
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);

    vec![
        vec![issue_from_root(&expired)],
        vec![issue_from_root(&with_usage(
            ca_params("server"),
            ExtendedKeyUsagePurpose::ServerAuth,
        ))],
        vec![leaf.clone(), issue_version_1("intermediate")],
        vec![
            leaf,
            issue_from_root(&with_critical_policy(leaf_params("intermediate"))),
        ],
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fuzz target's twin: a property test that runs the same function without a fuzzer.
    #[test]
    fn twin() {
        assert!(!rejected_chains().iter().any(|chain| is_accepted(chain)));
        quorate_fuzzing::run_as_property_test("certificate", seeds(), certificate);
    }

    #[test]
    fn no_changed_byte_of_a_signed_certificate_is_accepted() {
        for chain in accepted_chains() {
            assert!(is_accepted(&chain));
            for (index, certificate) in chain.iter().enumerate() {
                for bit in 0..8 * certificate.len() {
                    let mut changed = chain.clone();
                    changed[index][bit / 8] ^= 1 << (bit % 8);
                    assert!(!is_accepted(&changed), "bit {bit} of {certificate:02x?}");
                }
            }
        }
    }

    /// The signature does not cover the outermost length, and a stand-in gets a new one.
    #[test]
    fn a_length_with_leading_zeros_is_refused() {
        for mut chain in accepted_chains() {
            let last = chain.last_mut().unwrap();
            // Byte 1 counts the bytes of the length, which follow it.
            last[1] += 1;
            last.insert(2, 0);
            assert!(der::parse_sequence(last).is_some());
            assert!(!is_accepted(&chain));
        }
    }

    #[test]
    fn a_stand_in_is_refused_even_together_with_its_original() {
        let original = issue_from_root(&with_critical_policy(leaf_params("policy")));
        let copy = StandIn::for_issuer(&original).certificate.to_vec();
        assert!(is_accepted(&[original.clone(), copy.clone()]));
        assert!(!is_accepted(&[copy, original]));
    }
}
