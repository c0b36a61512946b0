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
pub(super) enum Form {
    Plain,
    Version1,
    Ca,
    AnyUsage,
    CriticalPolicy,
    /// Combines the three preceding forms.
    Mixed,
}

/// A certificate that can be issued, and its key.
pub(super) struct Owner {
    pub(super) params: CertificateParams,
    pub(super) key: KeyPair,
    is_version_1: bool,
}

impl Owner {
    /// For 127.0.0.1 and localhost, with a new key and serial number.
    pub(super) fn new(name: &str, form: Form) -> Owner {
        let mut params =
            CertificateParams::new(["127.0.0.1", "localhost"].map(str::to_owned)).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(
            u64::from(rand::random::<u32>())
                .wrapping_add(1 << 40)
                .into(),
        );
        let key = KeyPair::generate().unwrap();
        let mut owner = Owner {
            params,
            key,
            is_version_1: false,
        };
        owner.add(form);
        owner
    }

    pub(super) fn add(&mut self, form: Form) {
        match form {
            Form::Plain => {}
            Form::Version1 => self.is_version_1 = true,
            Form::Ca => self.params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            Form::AnyUsage => self.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any],
            // The policy 1.2.3.4.
            Form::CriticalPolicy => {
                self.add_critical(&[2, 5, 29, 32], &[0x30, 7, 0x30, 5, 6, 3, 42, 3, 4])
            }
            Form::Mixed => [Form::Ca, Form::AnyUsage, Form::CriticalPolicy]
                .into_iter()
                .for_each(|form| self.add(form)),
        }
    }

    pub(super) fn add_critical(&mut self, id: &[u64], value: &[u8]) {
        let mut extension = CustomExtension::from_oid_content(id, value.to_vec());
        extension.set_criticality(true);
        self.params.custom_extensions.push(extension);
    }

    /// The certificate of this owner in DER, signed by `ca`.
    pub(super) fn issued_by(&self, ca: &Owner) -> Vec<u8> {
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
        // rcgen only writes version 3. Version 1 lacks the first field and the extensions.
        let parts = fields(&certificate);
        let signed = sequence(&fields(parts[0])[1..7]);
        let signature = BitString::new(0, &ca.key.sign(&signed).unwrap())
            .to_der_vec()
            .unwrap();
        sequence(&[&signed, parts[1], &signature])
    }

    /// A revocation list in DER.
    pub(super) fn revokes(&self, owners: &[&Owner]) -> Vec<u8> {
        let revoked = owners.iter().map(|owner| RevokedCertParams {
            serial_number: owner.params.serial_number.clone().unwrap(),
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
    let own = fields(certificate);
    let other = fields(other);
    sequence(&[own[0], other[1], other[2]])
}

/// DER as PEM.
pub(super) fn armored(label: &str, der: &[u8]) -> String {
    let lines: Vec<String> = der
        .chunks(48)
        .map(|line| BASE64_STANDARD.encode(line))
        .collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

fn fields(sequence: &[u8]) -> Vec<&[u8]> {
    let mut rest = Any::from_der(sequence).unwrap().1.data;
    let next = || {
        let after = Any::from_der(rest).ok()?.0;
        rest.split_off(..rest.len() - after.len())
    };
    std::iter::from_fn(next).collect()
}

fn sequence(fields: &[&[u8]]) -> Vec<u8> {
    Sequence::new(fields.concat().into()).to_der_vec().unwrap()
}
