//! Tests of revocation with intermediate CAs, and of the lists that CAs publish.

use std::fs;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType,
    IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SignatureAlgorithm, SigningKey,
    date_time_ymd,
};
use rustls::crypto::aws_lc_rs::default_provider;

use super::*;
use crate::der::{self, BIT_STRING, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE};

const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);
const P256: &SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;

/// The owner of a certificate and its key.
struct Party {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Party {
    fn new(
        name: &str,
        is_ca: IsCa,
        algorithm: &'static SignatureAlgorithm,
        parent: Option<&Party>,
    ) -> Party {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;

        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Party {
            certificate: certificate.unwrap(),
            issuer: Issuer::new(params, key),
        }
    }

    fn root(name: &str) -> Party {
        Party::new(name, CA, P256, None)
    }

    fn intermediate(&self, name: &str) -> Party {
        Party::new(name, CA, P256, Some(self))
    }

    fn client(&self) -> Party {
        Party::new("client", IsCa::NoCa, P256, Some(self))
    }

    /// A list in DER that has expired long ago, which must not matter.
    fn revoke(&self, party: &Party) -> Vec<u8> {
        let parsed = parse_certificate(party.certificate.der()).unwrap();
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2000, 1, 1),
            next_update: date_time_ymd(2000, 1, 2),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: parsed.raw_serial().to_vec().into(),
                revocation_time: date_time_ymd(2000, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().der().to_vec()
    }

    /// A list whose only extension has the identifier 2.5.29.`id`.
    fn list_with_extension(&self, id: u8, value: &[u8]) -> Vec<u8> {
        let extension = [
            &*der::encode_element(OBJECT_IDENTIFIER, &[&[0x55, 0x1d, id]]),
            &*der::encode_element(OCTET_STRING, &[value]),
        ];
        let extension = der::encode_element(SEQUENCE, &extension);
        let extensions =
            der::encode_element(0xa0, &[&der::encode_element(SEQUENCE, &[&extension])]);

        let original = self.revoke(&self.client());
        let parts = der::parse_sequence(&original).unwrap();
        let fields = der::parse_sequence(parts[0].encoded).unwrap();
        let mut fields: Vec<_> = fields.iter().map(|field| field.encoded).collect();
        *fields.last_mut().unwrap() = &extensions;

        let signed = der::encode_element(SEQUENCE, &fields);
        let signature = self.issuer.key().sign(&signed).unwrap();
        let signature = der::encode_element(BIT_STRING, &[&[0], &signature]);
        der::encode_element(SEQUENCE, &[&signed, parts[1].encoded, &signature])
    }
}

fn load(trusted: &[&Party], list: &[u8]) -> Result<ClientVerifier, TlsError> {
    let dir = tempfile::tempdir().unwrap();
    let [trusted_path, path] = ["trusted", "list"].map(|name| dir.path().join(name));
    let texts: Vec<_> = trusted.iter().map(|it| it.certificate.pem()).collect();
    fs::write(&trusted_path, texts.concat()).unwrap();
    fs::write(&path, list).unwrap();

    let flag = "--client-crl-file";
    let allowed = AllowedCertificates {
        revoked: Some(RevocationFile { flag, path }),
        ..AllowedCertificates::default()
    };
    let store = TrustStore::from_file("--trusted-ca-file", &trusted_path)?;
    ClientVerifier::new(store, allowed, default_provider().into())
}

fn verify(verifier: &ClientVerifier, chain: &[&Party]) -> Result<(), Error> {
    let chain: Vec<_> = chain
        .iter()
        .map(|it| it.certificate.der().clone())
        .collect();
    let verified = verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
    verified.map(drop)
}

fn is_revoked(verifier: &ClientVerifier, chain: &[&Party]) -> bool {
    verify(verifier, chain) == Err(CertificateError::Revoked.into())
}

#[test]
fn the_list_of_an_intermediate_ca_applies_whether_or_not_that_is_trusted() {
    let root = Party::root("root");
    let upper = root.intermediate("upper");
    let lower = upper.intermediate("lower");
    let [good, lost] = [lower.client(), lower.client()];

    for trusted in [&[&root][..], &[&root, &upper], &[&root, &lower], &[&lower]] {
        let verifier = load(trusted, &lower.revoke(&lost)).unwrap();

        verify(&verifier, &[&good, &lower, &upper]).unwrap();
        assert!(is_revoked(&verifier, &[&lost, &lower, &upper]));
    }
}

#[test]
fn a_revoked_intermediate_ca_locks_out_everybody_below_it_even_if_trusted() {
    let root = Party::root("root");
    let upper = root.intermediate("upper");
    let lower = upper.intermediate("lower");
    let client = lower.client();
    let list = root.revoke(&upper);

    for trusted in [
        &[&root][..],
        &[&root, &upper],
        &[&lower, &upper, &root],
        &[&client, &lower, &upper, &root],
    ] {
        let verifier = load(trusted, &list).unwrap();

        verify(&verifier, &[&root.client()]).unwrap();
        assert!(is_revoked(&verifier, &[&client, &lower, &upper]));
        assert!(verify(&verifier, &[&client]).is_err());
    }

    let without_root = load(&[&upper], &list).unwrap();
    assert!(is_revoked(&without_root, &[&client, &lower]));
}

#[test]
fn a_root_is_not_revoked_by_its_own_serial_number() {
    let root = Party::root("root");
    let verifier = load(&[&root], &root.revoke(&root)).unwrap();

    verify(&verifier, &[&root.client()]).unwrap();
}

#[test]
fn a_wrong_signature_on_the_list_of_an_intermediate_ca_admits_nobody_on_it() {
    let root = Party::root("root");
    let middle = root.intermediate("middle");
    let lost = middle.client();
    let verifier = load(&[&root], &Party::root("middle").revoke(&lost)).unwrap();

    let error = verify(&verifier, &[&lost, &middle]).unwrap_err();

    assert!(format!("{error:?}").contains("has not signed the list"));
    verify(&verifier, &[&middle.client(), &middle]).unwrap();
}

#[test]
fn a_list_of_another_ca_is_refused_if_there_can_be_no_intermediate_ca() {
    let root = Party::new(
        "root",
        IsCa::Ca(BasicConstraints::Constrained(0)),
        P256,
        None,
    );
    let list = Party::root("stranger").revoke(&root.client());

    let error = load(&[&root], &list).unwrap_err().to_string();

    assert!(
        error.contains("none of the trusted CAs has signed"),
        "{error}"
    );
}

#[test]
fn a_ca_can_revoke_with_every_kind_of_key() {
    for algorithm in [
        P256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ECDSA_P521_SHA256,
        &rcgen::PKCS_ECDSA_P521_SHA512,
        &rcgen::PKCS_ED25519,
        &rcgen::PKCS_RSA_SHA512,
    ] {
        let root = Party::new("root", CA, algorithm, None);
        let lost = root.client();
        let verifier = load(&[&root], &root.revoke(&lost)).unwrap();

        verify(&verifier, &[&root.client()]).unwrap();
        assert!(is_revoked(&verifier, &[&lost]), "{algorithm:?}");
    }
}

#[test]
fn unsupported_kinds_of_lists_are_explained() {
    const DELTA_INDICATOR: u8 = 27;
    const DISTRIBUTION_POINT: u8 = 28;
    let root = Party::root("root");

    for (id, value, expected) in [
        (DELTA_INDICATOR, &[2, 1, 1][..], "it is a delta list"),
        // The flags `onlyContainsUserCerts` and `indirectCRL`, each without a name.
        (
            DISTRIBUTION_POINT,
            &[0x30, 3, 0x81, 1, 0xff],
            "no full name",
        ),
        (
            DISTRIBUTION_POINT,
            &[0x30, 3, 0x84, 1, 0xff],
            "indirect list",
        ),
    ] {
        let list = root.list_with_extension(id, value);

        let error = load(&[&root], &list).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
