//! Builds the object store client for a URL, configured by the provider's environment variables.
//!
//! `object_store` panics on its first request if a setting is invalid in a URL or a header. That
//! would crash each leader in turn, so all settings are validated here, at startup.

use std::{str::FromStr, sync::Arc};

use object_store::{
    Certificate, ClientConfigKey, ClientOptions, ObjectStore,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::GoogleCloudStorageBuilder,
    local::LocalFileSystem,
};
use url::Url;

use crate::{ArchiveError, retry::Retries};

const CA_BUNDLE_BYTES_MAX: usize = 4 << 20;
/// How a certificate begins in DER.
const DER_SEQUENCE: [u8; 2] = [0x30, 0x82];

pub(crate) fn not_a_url() -> ArchiveError {
    ArchiveError::Url(
        "expected s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH"
            .to_owned(),
    )
}

pub(crate) fn store_of(url: &Url, retries: Retries) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    let invalid = |error: object_store::Error| ArchiveError::Url(error.to_string());
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    // See `deadline`.
    let client = ClientOptions::new().with_timeout_disabled();
    Ok(match url.scheme() {
        "file" if url.has_host() => {
            return Err(ArchiveError::Url(
                "a directory needs an absolute path, with three slashes: file:///PATH".to_owned(),
            ));
        }
        "file" => Arc::new(LocalFileSystem::new().with_fsync(true)),
        _ if !url.host_str().is_some_and(is_name) => return Err(not_a_url()),
        "s3" => {
            let mut builder = AmazonS3Builder::new().with_client_options(with_ca_bundle(client)?);
            // A bucket with Object Lock refuses uploads without a checksum. Amazon's tools know the
            // same exception.
            if variable("AWS_REQUEST_CHECKSUM_CALCULATION")
                .is_none_or(|when| !when.eq_ignore_ascii_case("when_required"))
            {
                builder = builder.with_checksum_algorithm(Checksum::SHA256);
            }
            for (key, value) in settings("AWS_", variables)? {
                // As with Amazon's own tools, an `http://` endpoint is enough to allow plain HTTP.
                if matches!(
                    key,
                    AmazonS3ConfigKey::Endpoint | AmazonS3ConfigKey::S3Endpoint
                ) && value.starts_with("http://")
                {
                    builder = builder.with_config(
                        AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp),
                        "true",
                    );
                }
                builder = builder.with_config(key, value);
            }
            Arc::new(
                builder
                    .with_url(url.as_str())
                    .with_retry(retries.config())
                    .with_http_connector(retries)
                    .build()
                    .map_err(invalid)?,
            )
        }
        "gs" => {
            let settings = settings("GOOGLE_", variables)?.into_iter();
            let builder = settings.fold(
                GoogleCloudStorageBuilder::new().with_client_options(client),
                |builder, (key, value)| builder.with_config(key, value),
            );
            Arc::new(
                builder
                    .with_url(url.as_str())
                    .with_retry(retries.config())
                    .with_http_connector(retries)
                    .build()
                    .map_err(invalid)?,
            )
        }
        "az" => {
            // Azure sets this one for a managed identity.
            let managed = std::env::var("IDENTITY_ENDPOINT")
                .ok()
                .map(|url| (AzureConfigKey::MsiEndpoint, url));
            let settings = settings("AZURE_", variables)?.into_iter().chain(managed);
            let builder = settings.fold(
                MicrosoftAzureBuilder::new().with_client_options(client),
                |builder, (key, value)| builder.with_config(key, value),
            );
            Arc::new(
                builder
                    .with_url(url.as_str())
                    .with_retry(retries.config())
                    .with_http_connector(retries)
                    .build()
                    .map_err(invalid)?,
            )
        }
        _ => return Err(not_a_url()),
    })
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Trusts the certificates in the file `AWS_CA_BUNDLE`, besides those of the system.
fn with_ca_bundle(client: ClientOptions) -> Result<ClientOptions, ArchiveError> {
    let Some(file) = variable("AWS_CA_BUNDLE") else {
        return Ok(client);
    };
    with_certificates(client, kv_input::clean(&file))
}

fn with_certificates(client: ClientOptions, file: &str) -> Result<ClientOptions, ArchiveError> {
    let invalid =
        |why: &dyn std::fmt::Display| ArchiveError::Url(format!("AWS_CA_BUNDLE: {file}: {why}"));
    let bytes = kv_input::read(file, CA_BUNDLE_BYTES_MAX).map_err(|error| invalid(&error))?;
    if bytes.starts_with(&DER_SEQUENCE) {
        return Err(invalid(
            &"expected PEM, but this is DER: convert it with `openssl x509 -inform der`",
        ));
    }
    let pem = kv_input::decode(&bytes).map_err(|error| invalid(&error))?;
    match Certificate::from_pem_bundle(pem.as_ref()) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates
            .into_iter()
            .fold(client, ClientOptions::with_root_certificate)),
        _ => Err(invalid(&"expected certificates in PEM")),
    }
}

/// Whether a text can be part of a host name.
fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn is_endpoint(text: &str) -> bool {
    let is_plain = |url: Url| {
        matches!(url.scheme(), "http" | "https") && url.query().or(url.fragment()).is_none()
    };
    text.parse::<http::Uri>()
        .is_ok_and(|uri| uri.scheme().is_some())
        && Url::parse(text).is_ok_and(is_plain)
}

/// The variables with a prefix that the library knows, without the white space around their values.
/// An empty one counts as not set.
fn settings<K: FromStr>(
    prefix: &str,
    variables: impl Iterator<Item = (String, String)>,
) -> Result<Vec<(K, String)>, ArchiveError> {
    let mut settings = Vec::new();
    for (name, value) in variables.filter(|(name, _)| name.starts_with(prefix)) {
        let value = value.trim().to_owned();
        let Some(key) = name
            .to_ascii_lowercase()
            .parse()
            .ok()
            .filter(|_| !value.is_empty())
        else {
            continue;
        };
        let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
        let expected = if has(&["_ENDPOINT", "_BASE_URL", "_FULL_URI", "_AUTHORITY_HOST"])
            && !has(&["_USE_"])
        {
            (!is_endpoint(&value)).then_some("a URL that begins with http:// or https://")
        } else if has(&["_REGION", "_ACCOUNT_NAME"]) {
            (!is_name(&value)).then_some("a name of letters, digits and hyphens")
        } else if has(&[
            "_FILE",
            "_SERVICE_ACCOUNT",
            "_APPLICATION_CREDENTIALS",
            "_CERTIFICATE",
        ]) {
            // The remaining settings are paths and documents.
            None
        } else {
            (!value
                .bytes()
                .all(|byte| byte.is_ascii_graphic() || byte == b' '))
            .then_some("one line of plain ASCII")
        };
        if let Some(expected) = expected {
            return Err(ArchiveError::Url(format!(
                "the variable {name} must be {expected}"
            )));
        }
        settings.push((key, value));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(name: &str, value: &str) -> Result<Option<String>, String> {
        let found = settings::<AmazonS3ConfigKey>(
            "AWS_",
            [(name.to_owned(), value.to_owned())].into_iter(),
        );
        found
            .map(|mut found| found.pop().map(|(_, value)| value))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_bundle_in_der_is_refused_by_name() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [0x30, 0x82, 0x01, 0xff]).unwrap();
        let error =
            with_certificates(ClientOptions::new(), file.path().to_str().unwrap()).unwrap_err();
        assert!(error.to_string().contains("this is DER"), "{error}");
    }

    #[test]
    fn white_space_around_a_value_does_not_count() {
        for (name, clean) in [
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:9000"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "a/b+c"),
        ] {
            assert_eq!(
                setting(name, &format!(" {clean} \r")),
                Ok(Some(clean.to_owned()))
            );
            assert_eq!(setting(name, "\r"), Ok(None));
        }
        assert_eq!(setting("AWS_PAGER", "\u{1}"), Ok(None));
    }

    #[test]
    fn a_value_that_no_request_can_carry_is_refused_by_its_name_alone() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
            ("AWS_ENDPOINT_URL_S3", "localhost:9000"),
            ("AWS_ENDPOINT", "\"http://127.0.0.1\""),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1/a b"),
            ("AWS_DEFAULT_REGION", "us east"),
            ("AWS_SESSION_TOKEN", "two\nlines"),
        ] {
            let error = setting(name, value).unwrap_err();
            assert!(error.contains(name) && !error.contains(value), "{error}");
        }
    }
}
