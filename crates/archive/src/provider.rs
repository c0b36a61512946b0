//! Builds the object store client for a URL, configured by the provider's environment variables.
//!
//! `object_store` panics on its first request if a setting is invalid in a URL or a header. That
//! would crash each leader in turn, so all settings are validated here, at startup.

use std::{path::Path, str::FromStr, sync::Arc};

use object_store::{
    Certificate, ClientConfigKey, ClientOptions, ObjectStore,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::GoogleCloudStorageBuilder,
    local::LocalFileSystem,
};
use url::Url;

use crate::{ArchiveError, retry::RetryPolicy};

pub(crate) fn invalid_url_error() -> ArchiveError {
    ArchiveError::Url(
        "expected s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH"
            .to_owned(),
    )
}

pub(crate) fn build_store(
    url: &Url,
    retries: RetryPolicy,
) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    // The client's own timeout would limit the duration of a whole request, whatever its size.
    // Instead, `crate::deadline` watches the progress of requests.
    let options = ClientOptions::new().with_timeout_disabled();

    match url.scheme() {
        "file" if url.has_host() => Err(ArchiveError::Url(
            "a directory needs an absolute path, with three slashes: file:///PATH".to_owned(),
        )),
        "file" => Ok(Arc::new(LocalFileSystem::new().with_fsync(true))),
        _ if !url.host_str().is_some_and(is_host_name) => Err(invalid_url_error()),
        "s3" => build_s3_store(url, options, retries),
        "gs" => build_gcs_store(url, options, retries),
        "az" => build_azure_store(url, options, retries),
        _ => Err(invalid_url_error()),
    }
}

fn build_s3_store(
    url: &Url,
    options: ClientOptions,
    retries: RetryPolicy,
) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    let mut builder = AmazonS3Builder::new().with_client_options(with_ca_bundle(options)?);
    // A bucket with Object Lock refuses uploads without a checksum, but some servers reject SHA-256
    // checksums. As in Amazon's tools, this variable turns them off.
    if non_empty_env_var("AWS_REQUEST_CHECKSUM_CALCULATION")
        .is_none_or(|mode| !mode.eq_ignore_ascii_case("when_required"))
    {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }

    for (key, value) in parse_settings("AWS_", utf8_env_vars())? {
        // As with Amazon's own tools, an `http://` endpoint is enough to allow plain HTTP.
        let is_endpoint_key = matches!(
            key,
            AmazonS3ConfigKey::Endpoint | AmazonS3ConfigKey::S3Endpoint
        );
        if is_endpoint_key && value.starts_with("http://") {
            builder = builder.with_config(
                AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp),
                "true",
            );
        }
        builder = builder.with_config(key, value);
    }

    let store = builder
        .with_url(url.as_str())
        .with_retry(retries.config())
        // The policy also wraps the HTTP client, to observe and adjust the retries.
        .with_http_connector(retries)
        .build()
        .map_err(config_error)?;
    Ok(Arc::new(store))
}

fn build_gcs_store(
    url: &Url,
    options: ClientOptions,
    retries: RetryPolicy,
) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    let mut builder = GoogleCloudStorageBuilder::new().with_client_options(options);
    for (key, value) in parse_settings("GOOGLE_", utf8_env_vars())? {
        builder = builder.with_config(key, value);
    }

    let store = builder
        .with_url(url.as_str())
        .with_retry(retries.config())
        .with_http_connector(retries)
        .build()
        .map_err(config_error)?;
    Ok(Arc::new(store))
}

fn build_azure_store(
    url: &Url,
    options: ClientOptions,
    retries: RetryPolicy,
) -> Result<Arc<dyn ObjectStore>, ArchiveError> {
    let mut builder = MicrosoftAzureBuilder::new().with_client_options(options);
    for (key, value) in parse_settings("AZURE_", utf8_env_vars())? {
        builder = builder.with_config(key, value);
    }
    // Azure sets this one for a managed identity.
    if let Ok(endpoint) = std::env::var("IDENTITY_ENDPOINT") {
        builder = builder.with_config(AzureConfigKey::MsiEndpoint, endpoint);
    }

    let store = builder
        .with_url(url.as_str())
        .with_retry(retries.config())
        .with_http_connector(retries)
        .build()
        .map_err(config_error)?;
    Ok(Arc::new(store))
}

fn config_error(error: object_store::Error) -> ArchiveError {
    ArchiveError::Url(error.to_string())
}

fn utf8_env_vars() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

fn non_empty_env_var(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Trusts the certificates in the file `AWS_CA_BUNDLE`, besides those of the system.
fn with_ca_bundle(options: ClientOptions) -> Result<ClientOptions, ArchiveError> {
    let Some(file) = non_empty_env_var("AWS_CA_BUNDLE") else {
        return Ok(options);
    };
    // An environment file may leave spaces and quotes around a value.
    with_certificates_from_file(options, kv_input::trim_and_unquote(&file))
}

fn with_certificates_from_file(
    options: ClientOptions,
    file: &str,
) -> Result<ClientOptions, ArchiveError> {
    let bundle_error = |reason: &dyn std::fmt::Display| {
        ArchiveError::Url(format!("AWS_CA_BUNDLE: {file}: {reason}"))
    };

    let bundle = kv_tls::pem::certificates(Path::new(file));
    let bundle = bundle.map_err(|error| bundle_error(&error))?;
    bundle.iter().try_fold(options, |options, der| {
        let certificate = Certificate::from_der(der).map_err(|error| bundle_error(&error))?;
        Ok(options.with_root_certificate(certificate))
    })
}

/// Whether a text can be part of a host name.
fn is_host_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn is_http_endpoint(text: &str) -> bool {
    let is_absolute_uri = text
        .parse::<http::Uri>()
        .is_ok_and(|uri| uri.scheme().is_some());
    is_absolute_uri
        && Url::parse(text).is_ok_and(|url| {
            matches!(url.scheme(), "http" | "https") && url.query().or(url.fragment()).is_none()
        })
}

/// The variables that begin with `prefix` and that `object_store` knows, with their values trimmed.
/// An empty one counts as not set.
fn parse_settings<K: FromStr>(
    prefix: &str,
    variables: impl Iterator<Item = (String, String)>,
) -> Result<Vec<(K, String)>, ArchiveError> {
    let mut settings = Vec::new();
    for (name, value) in variables.filter(|(name, _)| name.starts_with(prefix)) {
        let value = value.trim().to_owned();
        if value.is_empty() {
            continue;
        }
        let Ok(key) = name.to_ascii_lowercase().parse::<K>() else {
            continue;
        };

        validate_setting(&name, &value)?;
        settings.push((key, value));
    }
    Ok(settings)
}

/// Checks that a value has the format that the name of its variable implies.
fn validate_setting(name: &str, value: &str) -> Result<(), ArchiveError> {
    let name_has_any = |words: &[&str]| words.iter().any(|word| name.contains(word));
    // A name with `_USE_` is a switch, such as `AZURE_USE_FABRIC_ENDPOINT`.
    let expects_url = name_has_any(&["_ENDPOINT", "_BASE_URL", "_FULL_URI", "_AUTHORITY_HOST"])
        && !name.contains("_USE_");
    let expects_path_or_document = name_has_any(&[
        "_FILE",
        "_SERVICE_ACCOUNT",
        "_APPLICATION_CREDENTIALS",
        "_CERTIFICATE",
    ]);

    let (is_valid, expected) = if expects_url {
        (
            is_http_endpoint(value),
            "a URL that begins with http:// or https://",
        )
    } else if name_has_any(&["_REGION", "_ACCOUNT_NAME"]) {
        (is_host_name(value), "a name of letters, digits and hyphens")
    } else if expects_path_or_document {
        // These never become part of a URL or a header, so they may contain any character.
        return Ok(());
    } else {
        let is_printable = value
            .bytes()
            .all(|byte| byte.is_ascii_graphic() || byte == b' ');
        (is_printable, "one line of plain ASCII")
    };

    if !is_valid {
        return Err(ArchiveError::Url(format!(
            "the variable {name} must be {expected}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_aws_setting(name: &str, value: &str) -> Result<Option<String>, String> {
        let parsed = parse_settings::<AmazonS3ConfigKey>(
            "AWS_",
            [(name.to_owned(), value.to_owned())].into_iter(),
        );
        parsed
            .map(|mut parsed| parsed.pop().map(|(_, value)| value))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn der_ca_bundle_is_rejected_with_its_format_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [0x30, 0x82, 0x01, 0x00]).unwrap();

        let error =
            with_certificates_from_file(ClientOptions::new(), file.path().to_str().unwrap())
                .unwrap_err();
        assert!(error.to_string().contains("convert DER"), "{error}");
    }

    #[test]
    fn white_space_around_a_value_is_trimmed() {
        for (name, trimmed) in [
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:9000"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "a/b+c"),
        ] {
            assert_eq!(
                parse_aws_setting(name, &format!(" {trimmed} \r")),
                Ok(Some(trimmed.to_owned()))
            );
            assert_eq!(parse_aws_setting(name, "\r"), Ok(None));
        }

        assert_eq!(parse_aws_setting("AWS_PAGER", "\u{1}"), Ok(None));
    }

    #[test]
    fn invalid_setting_is_rejected_without_leaking_its_value() {
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
            ("AWS_ENDPOINT_URL_S3", "localhost:9000"),
            ("AWS_ENDPOINT", "\"http://127.0.0.1\""),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1/a b"),
            ("AWS_DEFAULT_REGION", "us east"),
            ("AWS_SESSION_TOKEN", "two\nlines"),
        ] {
            let error = parse_aws_setting(name, value).unwrap_err();
            assert!(error.contains(name) && !error.contains(value), "{error}");
        }
    }
}
