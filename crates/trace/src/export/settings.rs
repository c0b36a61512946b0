//! What OpenTelemetry's variables mean
//! (<https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>).

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use kv_tls::{AllowedCertificates, ClientFiles, FlagNames, secrets::hide_in_url};
use opentelemetry::KeyValue;
use opentelemetry_otlp::Protocol;
use opentelemetry_sdk::trace::Sampler;
use percent_encoding::percent_decode_str;

use super::ExportError;
use super::variables::EnvReader;

const PROTOCOLS: [(&str, Protocol); 3] = [
    ("http/json", Protocol::HttpJson),
    ("http/protobuf", Protocol::HttpBinary),
    ("grpc", Protocol::Grpc),
];
/// The variables that TLS error messages name in place of command-line flags.
const TLS_VARIABLES: FlagNames = FlagNames {
    cert: "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
    key: "OTEL_EXPORTER_OTLP_CLIENT_KEY",
    ca: "OTEL_EXPORTER_OTLP_CERTIFICATE",
    client_auth: "",
};
/// The longest timeout or delay, a day.
const DURATION_MS_MAX: u32 = 86_400_000;
/// The longest queue. Its memory is allocated at the start.
const QUEUED_SPANS_MAX: u32 = 1 << 17;

// These defaults come from the specification.
const DEFAULT_ATTRIBUTES_MAX: u32 = 128;
const DEFAULT_QUEUED_SPANS: u32 = 2048;
const DEFAULT_BATCH_SPANS: u32 = 512;
const DEFAULT_EXPORTER_TIMEOUT_MS: u32 = 10_000;
const DEFAULT_BATCH_TIMEOUT_MS: u32 = 30_000;

/// The specification sets no default limit. One is needed to bound memory: values include paths and
/// headers that clients choose, and thousands of spans may be queued.
const DEFAULT_VALUE_CHARS_MAX: u32 = 1024;
const DEFAULT_BATCH_INTERVAL_MS: u32 = 500;

#[derive(Debug)]
pub(super) struct ExportSettings {
    pub(super) collector: CollectorSettings,
    pub(super) batches: BatchSettings,
    pub(super) sampler: Sampler,
    pub(super) service: String,
    /// The attributes that describe this process.
    pub(super) resource: Vec<KeyValue>,
    pub(super) attributes_max: u32,
    pub(super) value_chars_max: usize,
}

#[derive(Debug)]
pub(super) struct CollectorSettings {
    /// Without user and password, which are in `headers`.
    pub(super) url: Uri,
    pub(super) protocol: Protocol,
    pub(super) headers: HeaderMap,
    pub(super) is_compressed: bool,
    /// For one batch, with its retries.
    pub(super) timeout: Duration,
    /// `None` for an `http` URL.
    pub(super) tls: Option<ClientFiles>,
}

#[derive(Debug)]
pub(super) struct BatchSettings {
    /// The most spans that may wait in the queue.
    pub(super) queue_max: usize,
    /// The most spans in one batch.
    pub(super) batch_max: usize,
    /// The delay between batches.
    pub(super) interval: Duration,
}

impl ExportSettings {
    /// `None` if nothing is to be exported.
    pub(super) fn read(
        variables: &mut EnvReader,
        service: &str,
    ) -> Result<Option<ExportSettings>, ExportError> {
        if !is_enabled(variables) {
            return Ok(None);
        }

        let resource = variables.read_pairs("OTEL_RESOURCE_ATTRIBUTES", |name, value| {
            Some(KeyValue::new(name.to_owned(), value.to_owned()))
        });
        let resource_service = resource
            .iter()
            .rfind(|pair| pair.key.as_str() == "service.name");
        let resource_service = resource_service.map(|pair| pair.value.to_string());

        // Read only for the warning: W3C Trace Context is the only supported propagator.
        variables.parse_with("OTEL_PROPAGATORS", "a list with tracecontext", |list| {
            list.contains("tracecontext").then_some(())
        });

        // The limit for spans takes precedence over the general one.
        let mut read_limit = |subject: &str, unit| {
            let mut read = |name: String| variables.read_number(&name, unit, 0..=u32::MAX);
            read(format!("OTEL_SPAN_{subject}_LIMIT"))
                .or_else(|| read(format!("OTEL_{subject}_LIMIT")))
        };

        Ok(Some(ExportSettings {
            attributes_max: read_limit("ATTRIBUTE_COUNT", "attributes")
                .unwrap_or(DEFAULT_ATTRIBUTES_MAX),
            value_chars_max: read_limit("ATTRIBUTE_VALUE_LENGTH", "characters")
                .unwrap_or(DEFAULT_VALUE_CHARS_MAX) as usize,
            collector: CollectorSettings::read(variables)?,
            batches: BatchSettings::read(variables),
            sampler: read_sampler(variables),
            service: (variables
                .read_text("OTEL_SERVICE_NAME")
                .or(resource_service))
            .unwrap_or_else(|| service.to_owned()),
            resource,
        }))
    }
}

/// Whether spans are to be exported. Unlike OpenTelemetry's SDKs, this requires a variable that
/// selects the exporter or an endpoint. `exporter_variable("X")` is the name of the variable for an
/// option: `OTEL_EXPORTER_OTLP_TRACES_X` if that is set, and otherwise `OTEL_EXPORTER_OTLP_X`.
fn is_enabled(variables: &mut EnvReader) -> bool {
    if variables.read_bool("OTEL_SDK_DISABLED") {
        return false;
    }

    let is_requested = variables.parse_with("OTEL_TRACES_EXPORTER", "otlp or none", |list| {
        let contains = |name| list.split(',').any(|exporter| exporter.trim() == name);
        if contains("none") {
            Some(false)
        } else if contains("otlp") {
            Some(true)
        } else {
            None
        }
    });
    is_requested.unwrap_or_else(|| {
        variables
            .read_text(&variables.exporter_variable("ENDPOINT"))
            .is_some()
    })
}

fn read_sampler(variables: &mut EnvReader) -> Sampler {
    let expected = "always_on, always_off or traceidratio, optionally after parentbased_";
    let configured = variables.parse_with("OTEL_TRACES_SAMPLER", expected, |name| {
        let without_prefix = name.strip_prefix("parentbased_");
        let follows_parent = without_prefix.is_some();
        let sampler = match without_prefix.unwrap_or(name) {
            "always_on" => Sampler::AlwaysOn,
            "always_off" => Sampler::AlwaysOff,
            "traceidratio" => Sampler::TraceIdRatioBased(1.0),
            _ => return None,
        };
        Some((sampler, follows_parent))
    });
    // The default is `parentbased_always_on`.
    let (mut sampler, follows_parent) = configured.unwrap_or((Sampler::AlwaysOn, true));

    if let Sampler::TraceIdRatioBased(ratio) = &mut sampler {
        let configured_ratio = variables.parse_with(
            "OTEL_TRACES_SAMPLER_ARG",
            "a number from 0 to 1, such as 0.25",
            |value| {
                value
                    .parse::<f64>()
                    .ok()
                    .filter(|ratio| (0.0..=1.0).contains(ratio))
            },
        );
        *ratio = configured_ratio.unwrap_or(*ratio);
    }

    if follows_parent {
        Sampler::ParentBased(Box::new(sampler))
    } else {
        sampler
    }
}

impl BatchSettings {
    fn read(variables: &mut EnvReader) -> BatchSettings {
        let mut read_span_count = |name, default| {
            variables
                .read_number(name, "spans", 1..=QUEUED_SPANS_MAX)
                .unwrap_or(default)
        };
        let queue_max = read_span_count("OTEL_BSP_MAX_QUEUE_SIZE", DEFAULT_QUEUED_SPANS) as usize;
        let batch_max =
            read_span_count("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", DEFAULT_BATCH_SPANS) as usize;

        let delay_ms = variables.read_number(
            "OTEL_BSP_SCHEDULE_DELAY",
            "milliseconds",
            0..=DURATION_MS_MAX,
        );
        BatchSettings {
            queue_max,
            batch_max,
            // Without any pause, the SDK's thread would spin.
            interval: Duration::from_millis(
                delay_ms.unwrap_or(DEFAULT_BATCH_INTERVAL_MS).max(1).into(),
            ),
        }
    }
}

impl CollectorSettings {
    fn read(variables: &mut EnvReader) -> Result<CollectorSettings, ExportError> {
        // The specification prefers protobuf, but lets an exporter keep the default that its users'
        // collectors rely on.
        let protocol = variables.read_choice(&variables.exporter_variable("PROTOCOL"), &PROTOCOLS);
        let protocol = protocol.unwrap_or(Protocol::HttpJson);

        let (url, authorization) = read_endpoint(variables, protocol)?;
        let configured_headers =
            variables.read_pairs(&variables.exporter_variable("HEADERS"), |name, value| {
                Some((
                    HeaderName::try_from(name).ok()?,
                    HeaderValue::from_bytes(value.as_bytes()).ok()?,
                ))
            });
        let mut headers = HeaderMap::new();
        let url_header = authorization.map(|value| (AUTHORIZATION, value));
        for (name, mut value) in url_header.into_iter().chain(configured_headers) {
            value.set_sensitive(true);
            headers.insert(name, value);
        }

        let compression_variable = variables.exporter_variable("COMPRESSION");
        let exporter_timeout = read_timeout(
            variables,
            &variables.exporter_variable("TIMEOUT"),
            DEFAULT_EXPORTER_TIMEOUT_MS,
        );
        Ok(CollectorSettings {
            protocol,
            headers,
            is_compressed: variables
                .read_choice(&compression_variable, &[("gzip", true), ("none", false)])
                == Some(true),
            timeout: exporter_timeout.min(read_timeout(
                variables,
                "OTEL_BSP_EXPORT_TIMEOUT",
                DEFAULT_BATCH_TIMEOUT_MS,
            )),
            tls: (url.scheme_str() == Some("https")).then(|| read_tls_files(variables)),
            url,
        })
    }

    /// The URL without its query, which may contain a key.
    pub(super) fn redacted_url(&self) -> String {
        let url = self.url.to_string();
        hide_in_url(url.split_once('?').map_or(&url, |(start, _)| start))
    }

    pub(super) fn protocol_name(&self) -> &'static str {
        PROTOCOLS
            .iter()
            .find(|(_, protocol)| *protocol == self.protocol)
            .map(|(name, _)| *name)
            .expect("the protocol is one of these")
    }
}

/// Reads a timeout. In the specification, 0 means no limit, so it selects the longest timeout.
fn read_timeout(variables: &mut EnvReader, name: &str, default_ms: u32) -> Duration {
    let milliseconds = match variables.read_number(name, "milliseconds", 0..=DURATION_MS_MAX) {
        Some(0) => DURATION_MS_MAX,
        configured => configured.unwrap_or(default_ms),
    };
    Duration::from_millis(milliseconds.into())
}

fn read_tls_files(variables: &EnvReader) -> ClientFiles {
    let read_path = |option| {
        variables
            .read_text(&variables.exporter_variable(option))
            .map(Into::into)
    };
    ClientFiles {
        ca: read_path("CERTIFICATE"),
        // No further restriction of which trusted certificates are accepted.
        allowed: AllowedCertificates::default(),
        cert: read_path("CLIENT_CERTIFICATE"),
        key: read_path("CLIENT_KEY"),
        insecure_skip_verify: false,
        flags: TLS_VARIABLES,
    }
}

/// The URL to which spans are sent, and the value of `Authorization` if it was written with a user.
fn read_endpoint(
    variables: &mut EnvReader,
    protocol: Protocol,
) -> Result<(Uri, Option<HeaderValue>), ExportError> {
    let name = variables.exporter_variable("ENDPOINT");
    let (default_url, traces_path) = match protocol {
        Protocol::Grpc => ("http://localhost:4317", None),
        _ => ("http://localhost:4318", Some("/v1/traces")),
    };
    let raw_url = variables
        .read_text(&name)
        .unwrap_or_else(|| default_url.to_owned());

    // An endpoint without a scheme uses TLS unless `INSECURE` is set, as the specification demands
    // for gRPC. Guessing `http` would send the API keys in the headers unencrypted.
    let is_insecure = variables.read_bool(&variables.exporter_variable("INSECURE"));
    let default_scheme = if is_insecure { "http" } else { "https" };
    let (scheme, rest) = raw_url
        .split_once("://")
        .unwrap_or((default_scheme, raw_url.as_str()));

    // The general endpoint is a base URL for traces, metrics and logs, so it needs the path for
    // traces. `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is used as it is.
    let path_suffix = if name == "OTEL_EXPORTER_OTLP_ENDPOINT" {
        traces_path
    } else {
        None
    };
    let parsed = parse_url(&scheme.to_ascii_lowercase(), rest, path_suffix);
    parsed.ok_or_else(|| ExportError::Url(hide_in_url(&raw_url)))
}

/// Builds a URL from its scheme and what follows `://`, with `path_suffix` appended to the path.
/// The user and password are moved into the returned `Authorization` value. `None` if invalid.
fn parse_url(
    scheme: &str,
    rest: &str,
    path_suffix: Option<&str>,
) -> Option<(Uri, Option<HeaderValue>)> {
    let (authority, path_and_query) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (user_info, host_and_port) = match authority.rsplit_once('@') {
        Some((user_info, host_and_port)) => (Some(user_info), host_and_port),
        None => (None, authority),
    };
    let (path, query) =
        path_and_query.split_at(path_and_query.find('?').unwrap_or(path_and_query.len()));
    let path = match path_suffix {
        Some(suffix) => [path.trim_end_matches('/'), suffix].concat(),
        None => path.to_owned(),
    };

    let url: Uri = format!("{scheme}://{host_and_port}{path}{query}")
        .parse()
        .ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    // `Uri` treats an invalid port as missing, so require a port if anything follows the host.
    let is_valid =
        matches!(scheme, "http" | "https") && (host == host_and_port || url.port_u16().is_some());
    if !is_valid {
        return None;
    }

    Some((url, user_info.and_then(basic_authorization)))
}

/// The `Authorization` header for the `user` or `user:password` of a URL.
fn basic_authorization(user_info: &str) -> Option<HeaderValue> {
    let mut credentials: Vec<u8> = percent_decode_str(user_info).collect();
    if !user_info.contains(':') {
        credentials.push(b':');
    }
    HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(credentials))).ok()
}

#[cfg(test)]
mod tests;
