//! Checks with webpki, the verifier of rustls, that a trusted CA has issued a certificate.

use std::{io, sync::Arc};

use rustls::{
    CertificateError, Error, OtherError,
    pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use crate::{
    revocation::Revocations,
    stand_in::{OriginalSignatureVerifier, StandIn},
};

/// What the other side of a connection presents.
#[derive(Clone, Copy)]
pub(super) struct CertificateChain<'a> {
    /// The peer's own certificate.
    pub(super) leaf: &'a CertificateDer<'a>,
    /// The certificates of intermediate CAs, in any order.
    pub(super) intermediates: &'a [CertificateDer<'a>],
}

impl CertificateChain<'_> {
    /// Checks that the chain leads to one of the anchors, and everything about its certificates
    /// except the host name.
    pub(super) fn verify(
        self,
        anchors: &[TrustAnchor<'_>],
        revocations: &Revocations,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        // webpki refuses some forms of certificates that Go accepts, such as version 1. So it reads
        // stand-ins: equivalent copies in a form that it accepts.
        let leaf = StandIn::for_leaf(self.leaf);
        let issuers: Vec<_> = self
            .intermediates
            .iter()
            .map(|der| StandIn::for_issuer(der))
            .collect();

        // The issuers have signed the originals and not the stand-ins. Each algorithm is therefore
        // wrapped, so that it verifies signatures against the original bytes.
        let signed_parts = std::iter::once(&leaf)
            .chain(&issuers)
            .filter_map(StandIn::signed_part);
        let signed_parts = &signed_parts.collect::<Vec<_>>();
        let verifiers: Vec<_> = algorithms
            .iter()
            .map(|&algorithm| OriginalSignatureVerifier {
                algorithm,
                signed_parts,
            })
            .collect();
        let wrapped_algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            verifiers.iter().map(|verifier| verifier as _).collect();
        let intermediates: Vec<_> = issuers
            .iter()
            .map(|issuer| issuer.certificate.clone())
            .collect();

        let check_revocation = |path: &VerifiedPath<'_>| revocations.check_path(path);
        // `check_revocation` replaces webpki's own check. `Revocations` gives the reason.
        let builtin_revocation_check = None;
        EndEntityCert::try_from(&leaf.certificate)?
            .verify_for_usage(
                &wrapped_algorithms,
                anchors,
                &intermediates,
                now,
                usage,
                builtin_revocation_check,
                Some(&check_revocation),
            )
            .map(drop)
    }
}

/// Converts an error of webpki to one of rustls, which selects the alert for the other side.
pub(super) fn to_rustls_error(error: webpki::Error) -> Error {
    use webpki::Error as E;
    match error {
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding.into(),
        E::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        E::CertExpired { .. } | E::InvalidCertValidity => CertificateError::Expired.into(),
        E::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        E::CertRevoked => CertificateError::Revoked.into(),
        E::InvalidCrlSignatureForPublicKey => certificate_error(
            "it is on a revocation list with its CA's name, but that CA has not signed the list",
        ),
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature.into(),
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose.into(),
        E::EndEntityUsedAsCa => certificate_error("its issuer is not a CA (CA:TRUE)"),
        E::UnsupportedCertVersion => {
            certificate_error("a certificate in its chain needs X.509 version 3")
        }
        E::NameConstraintViolation => {
            certificate_error("its CA may not issue certificates for its names")
        }
        E::UnsupportedCriticalExtension => {
            certificate_error("it has a critical extension that is not supported")
        }
        E::UnsupportedSignatureAlgorithmContext(_) => certificate_error(
            "it is signed with a weak or unsupported algorithm, such as SHA-1: use SHA-256",
        ),
        other => certificate_error(&other.to_string()),
    }
}

/// An error with a custom message, for a reason that has no variant in [`CertificateError`].
pub(super) fn certificate_error(reason: &str) -> Error {
    CertificateError::Other(OtherError(Arc::new(io::Error::other(reason)))).into()
}
