//! Lets webpki, the verifier of rustls, check certificates that Go accepts but that webpki would
//! refuse only because of their form.
//!
//! webpki reads a stand-in: an equivalent copy of the certificate, in a form that it accepts.
//!
//! | certificate | stand-in |
//! | --- | --- |
//! | version 1, as the first of a chain | version 3 without extensions |
//! | `CA:TRUE`, as the first of a chain | without basic constraints, which only matter for an issuer |
//! | `anyExtendedKeyUsage` | without extended key usage, which also allows every use |
//! | critical `certificatePolicies` | without them: no policy is required, so any is acceptable |
//!
//! All other bytes are copied, so webpki still checks the chain, times, names, usage and name
//! constraints. The issuer's signature does not match the rewritten bytes, so
//! [`OriginalSignatureVerifier`] checks it against the bytes of the original certificate instead.
//! A stand-in is therefore only accepted if its issuer has signed a certificate with the same
//! meaning, and it is never a CA unless that certificate is.
//!
//! This avoids a second verifier. The alternatives are unsuitable: openssl needs libclang to build
//! on aws-lc, x509-validator lets version 1 act as a CA, and pkix-path builds no chains.

use std::borrow::Cow;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{ParsedExtension, X509Extension},
    prelude::FromDer,
};

use crate::der::{self, Element, INTEGER, SEQUENCE};

/// The encoded version field of a version 3 certificate: the tag `[0]` around the INTEGER 2, since
/// versions count from 0. Certificates of version 1 do not have this field.
const VERSION_3_FIELD: &[u8] = &[0xa0, 3, INTEGER, 1, 2];
/// The fields of version 1: serial number, algorithm, issuer, validity, subject and key.
const VERSION_1_FIELD_COUNT: usize = 6;
/// The tag of the field with the extensions.
const EXTENSIONS_TAG: u8 = 0xa3;

/// The place of a certificate in a chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainRole {
    /// The certificate of the other side of the connection.
    Leaf,
    /// The certificate is the issuer of another one.
    Issuer,
}

/// A certificate in a form that webpki accepts. Usually that is the certificate itself.
pub(crate) struct StandIn<'a> {
    /// What webpki reads.
    pub(crate) certificate: CertificateDer<'a>,
    /// `None` if the certificate is malformed.
    signed_part: Option<SignedPart<'a>>,
}

/// The part of a certificate that its signature covers.
#[derive(Debug)]
pub(crate) struct SignedPart<'a> {
    /// As the issuer has signed it.
    original: &'a [u8],
    /// As it is in the stand-in.
    rewritten: Cow<'a, [u8]>,
}

impl<'a> StandIn<'a> {
    /// For the first certificate of a chain.
    pub(crate) fn for_leaf(certificate: &'a [u8]) -> StandIn<'a> {
        StandIn::new(certificate, ChainRole::Leaf)
    }

    /// For any other certificate of a chain.
    pub(crate) fn for_issuer(certificate: &'a [u8]) -> StandIn<'a> {
        StandIn::new(certificate, ChainRole::Issuer)
    }

    /// The signed parts of the stand-in and of the original certificate.
    pub(crate) fn signed_part(&self) -> Option<&SignedPart<'a>> {
        self.signed_part.as_ref()
    }

    fn new(certificate: &'a [u8], role: ChainRole) -> StandIn<'a> {
        // A malformed certificate is left to webpki, which says what is wrong with it.
        StandIn::try_rewrite(certificate, role).unwrap_or_else(|| StandIn::unchanged(certificate))
    }

    /// Wraps a certificate without rewriting it.
    ///
    /// It still gets a [`SignedPart`], so that its signature is checked against its own bytes.
    /// Otherwise the other side could present the stand-in of a certificate, followed by that
    /// certificate. The verifier would map the first to the bytes of the second, and accept it.
    fn unchanged(certificate: &'a [u8]) -> StandIn<'a> {
        let signed = der::parse_sequence(certificate).and_then(|fields| fields.first().copied());
        StandIn {
            certificate: certificate.into(),
            signed_part: signed.map(|signed| SignedPart {
                original: signed.encoded,
                rewritten: signed.encoded.into(),
            }),
        }
    }

    /// `None` if the certificate needs no change, or is malformed.
    fn try_rewrite(certificate: &'a [u8], role: ChainRole) -> Option<StandIn<'a>> {
        let [signed, algorithm, signature] = der::parse_sequence(certificate)?[..] else {
            return None;
        };
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        // Fails if an extension occurs twice. webpki must see that to refuse the certificate, and
        // rewriting might remove the duplicates.
        parsed.extensions_map().ok()?;

        let rewritten = rewrite_signed_part(&der::parse_sequence(signed.encoded)?, role)?;
        // No signature covers the outermost length. If its encoding is not canonical, rewriting
        // would correct it and hide the defect from webpki.
        let canonical = der::encode_element(
            SEQUENCE,
            &[signed.encoded, algorithm.encoded, signature.encoded],
        );
        if canonical != certificate {
            return None;
        }

        Some(StandIn {
            certificate: der::encode_element(
                SEQUENCE,
                &[&rewritten, algorithm.encoded, signature.encoded],
            )
            .into(),
            signed_part: Some(SignedPart {
                original: signed.encoded,
                rewritten: rewritten.into(),
            }),
        })
    }
}

/// The signed part of a stand-in, given the fields of the original. `None` if nothing has to
/// change.
fn rewrite_signed_part(fields: &[Element<'_>], role: ChainRole) -> Option<Vec<u8>> {
    let mut parts: Vec<&[u8]> = fields.iter().map(|field| field.encoded).collect();
    // Version 1 has no version field, so it begins with the serial number.
    if role == ChainRole::Leaf && fields.len() == VERSION_1_FIELD_COUNT && fields[0].tag == INTEGER
    {
        parts.insert(0, VERSION_3_FIELD);
        return Some(der::encode_element(SEQUENCE, &parts));
    }

    let extensions_field = fields.last().filter(|last| last.tag == EXTENSIONS_TAG)?;
    let original_extensions = der::parse_sequence(extensions_field.contents)?;
    let kept_extensions: Vec<&[u8]> = original_extensions
        .iter()
        .map(|extension| extension.encoded)
        .filter(|extension| !should_omit_extension(extension, role))
        .collect();
    if kept_extensions.len() == original_extensions.len() {
        return None;
    }

    let extensions = der::encode_element(
        EXTENSIONS_TAG,
        &[&der::encode_element(SEQUENCE, &kept_extensions)],
    );
    *parts.last_mut()? = &extensions;
    Some(der::encode_element(SEQUENCE, &parts))
}

/// Whether an extension restricts nothing, and yet makes webpki refuse the certificate.
fn should_omit_extension(extension: &[u8], role: ChainRole) -> bool {
    X509Extension::from_der(extension).is_ok_and(|(_, extension)| {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => {
                constraints.ca && role == ChainRole::Leaf
            }
            ParsedExtension::ExtendedKeyUsage(usage) => usage.any,
            ParsedExtension::CertificatePolicies(_) => extension.critical,
            _ => false,
        }
    })
}

/// A signature algorithm that checks the signatures of stand-ins against their originals.
#[derive(Debug)]
pub(crate) struct OriginalSignatureVerifier<'a> {
    /// The algorithm that performs the check.
    pub(crate) algorithm: &'a dyn SignatureVerificationAlgorithm,
    /// The signed parts of a chain, beginning with the leaf. The first one that matches is used.
    pub(crate) signed_parts: &'a [&'a SignedPart<'a>],
}

impl SignatureVerificationAlgorithm for OriginalSignatureVerifier<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let part = self
            .signed_parts
            .iter()
            .find(|part| part.rewritten == message);
        // A message that is not a certificate of the chain is verified as it is.
        let signed = part.map_or(message, |part| part.original);
        self.algorithm.verify_signature(key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
