//! Issues certificates in unusual forms, and with faults.

use std::time::SystemTime;

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CustomExtension,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    RevokedCertParams, SigningKey,
};
use x509_parser::{
    asn1_rs::{Any, BitString, Sequence, ToDer},
    prelude::FromDer,
};

/// A form of certificate that Go accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertForm {
    Plain,
    /// X.509 version 1, which has no extensions.
    Version1,
    /// Marked as a CA.
    Ca,
    /// Has the extended key usage "any".
    AnyUsage,
    /// Has a certificate policies extension that is marked critical.
    CriticalPolicy,
    /// Combines the three preceding forms.
    Mixed,
}

/// A certificate that can be issued, and its key.
pub(super) struct CertSubject {
    pub(super) params: CertificateParams,
    pub(super) key: KeyPair,
    is_version_1: bool,
}

impl CertSubject {
    /// Creates a subject with the common name `name` and a new key, valid for 127.0.0.1 and
    /// localhost.
    pub(super) fn new(name: &str, form: CertForm) -> CertSubject {
        let mut params =
            CertificateParams::new(["127.0.0.1", "localhost"].map(str::to_owned)).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        // The high bit keeps the random serial number nonzero and of constant length.
        params.serial_number = Some(
            u64::from(rand::random::<u32>())
                .wrapping_add(1 << 40)
                .into(),
        );

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut subject = CertSubject {
            params,
            key,
            is_version_1: false,
        };
        subject.apply_form(form);
        subject
    }

    pub(super) fn apply_form(&mut self, form: CertForm) {
        match form {
            CertForm::Plain => {}
            CertForm::Version1 => self.is_version_1 = true,
            CertForm::Ca => self.params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            CertForm::AnyUsage => {
                self.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any]
            }
            CertForm::CriticalPolicy => {
                let certificate_policies_oid = [2, 5, 29, 32];
                // A list that contains only the arbitrary policy 1.2.3.4.
                let policies_der = [0x30, 7, 0x30, 5, 6, 3, 42, 3, 4];
                self.add_critical_extension(&certificate_policies_oid, &policies_der)
            }
            CertForm::Mixed => [CertForm::Ca, CertForm::AnyUsage, CertForm::CriticalPolicy]
                .into_iter()
                .for_each(|form| self.apply_form(form)),
        }
    }

    pub(super) fn add_critical_extension(&mut self, oid: &[u64], value: &[u8]) {
        let mut extension = CustomExtension::from_oid_content(oid, value.to_vec());
        extension.set_criticality(true);
        self.params.custom_extensions.push(extension);
    }

    /// The certificate of this subject in DER, signed by `ca`.
    pub(super) fn issued_by(&self, ca: &CertSubject) -> Vec<u8> {
        let issuer = Issuer::from_params(&ca.params, &ca.key);
        let certificate = self
            .params
            .signed_by(&self.key, &issuer)
            .unwrap()
            .der()
            .to_vec();
        if !self.is_version_1 {
            return certificate;
        }

        // rcgen only writes version 3. A certificate has three parts: the signed fields, the
        // algorithm and the signature. In version 1, the signed fields lack the first one, which is
        // the version, and the extensions at the end.
        let parts = der_fields(&certificate);
        let (v3_fields, algorithm) = (der_fields(parts[0]), parts[1]);
        let v1_fields = der_sequence(&v3_fields[1..7]);
        let unused_bits = 0;
        let signature = BitString::new(unused_bits, &ca.key.sign(&v1_fields).unwrap())
            .to_der_vec()
            .unwrap();
        der_sequence(&[&v1_fields, algorithm, &signature])
    }

    /// A revocation list in DER.
    pub(super) fn revocation_list(&self, subjects: &[&CertSubject]) -> Vec<u8> {
        let revoked = subjects.iter().map(|subject| RevokedCertParams {
            serial_number: subject.params.serial_number.clone().unwrap(),
            revocation_time: SystemTime::now().into(),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: SystemTime::now().into(),
            next_update: self.params.not_after,
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        list.signed_by(&Issuer::from_params(&self.params, &self.key))
            .unwrap()
            .der()
            .to_vec()
    }
}

/// A certificate with the signature of another one.
pub(super) fn with_signature_of(certificate: &[u8], other: &[u8]) -> Vec<u8> {
    let signed_fields = der_fields(certificate)[0];
    let other_parts = der_fields(other);
    let (algorithm, signature) = (other_parts[1], other_parts[2]);
    der_sequence(&[signed_fields, algorithm, signature])
}

/// DER as PEM, with 48 bytes or 64 characters per line.
pub(super) fn encode_pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der
        .chunks(48)
        .map(|line| BASE64_STANDARD.encode(line))
        .collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

/// Splits a DER sequence into its encoded fields.
fn der_fields(sequence: &[u8]) -> Vec<&[u8]> {
    let mut rest = Any::from_der(sequence).unwrap().1.data;
    let mut encoded_fields = Vec::new();
    while let Ok((after, _)) = Any::from_der(rest) {
        encoded_fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    encoded_fields
}

fn der_sequence(fields: &[&[u8]]) -> Vec<u8> {
    Sequence::new(fields.concat().into()).to_der_vec().unwrap()
}
