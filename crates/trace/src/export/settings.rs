//! What OpenTelemetry's variables mean
//! (<https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>).

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use kv_tls::{Allowed, ClientFiles, Flags, secrets::hide_in_url};
use opentelemetry::KeyValue;
use opentelemetry_otlp::Protocol;
use opentelemetry_sdk::trace::Sampler;
use percent_encoding::percent_decode_str;

use super::ExportError;
use super::variables::Variables;

const PROTOCOLS: [(&str, Protocol); 3] = [
    ("http/json", Protocol::HttpJson),
    ("http/protobuf", Protocol::HttpBinary),
    ("grpc", Protocol::Grpc),
];
const TLS_VARIABLES: Flags = Flags {
    cert: "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
    key: "OTEL_EXPORTER_OTLP_CLIENT_KEY",
    ca: "OTEL_EXPORTER_OTLP_CERTIFICATE",
    client_auth: "",
};
/// The longest timeout or delay, a day.
const MILLISECONDS_MAX: u32 = 86_400_000;
/// The longest queue. Its memory is allocated at the start.
const SPANS_MAX: u32 = 1 << 17;

#[derive(Debug)]
pub(super) struct Settings {
    pub(super) collector: Collector,
    pub(super) batches: Batches,
    pub(super) sampler: Sampler,
    pub(super) service: String,
    pub(super) resource: Vec<KeyValue>,
    pub(super) attributes_max: u32,
    pub(super) value_chars_max: usize,
}

#[derive(Debug)]
pub(super) struct Collector {
    /// Without user and password, which are in `headers`.
    pub(super) url: Uri,
    pub(super) protocol: Protocol,
    pub(super) headers: HeaderMap,
    pub(super) is_compressed: bool,
    /// For one batch, with its retries.
    pub(super) timeout: Duration,
    pub(super) tls: Option<ClientFiles>,
}

#[derive(Debug)]
pub(super) struct Batches {
    pub(super) queue_max: usize,
    pub(super) batch_max: usize,
    pub(super) interval: Duration,
}

impl Settings {
    /// `None` if nothing is to be exported.
    pub(super) fn read(
        variables: &mut Variables,
        service: &str,
    ) -> Result<Option<Settings>, ExportError> {
        if !is_enabled(variables) {
            return Ok(None);
        }
        let resource = variables.pairs("OTEL_RESOURCE_ATTRIBUTES", |name, value| {
            Some(KeyValue::new(name.to_owned(), value.to_owned()))
        });
        let named = resource
            .iter()
            .rfind(|pair| pair.key.as_str() == "service.name");
        let named = named.map(|pair| pair.value.to_string());
        variables.parsed("OTEL_PROPAGATORS", "a list with tracecontext", |list| {
            list.contains("tracecontext").then_some(())
        });
        let mut limit = |what: &str, unit| {
            let mut read = |name: String| variables.number(&name, unit, 0..=u32::MAX);
            read(format!("OTEL_SPAN_{what}_LIMIT")).or_else(|| read(format!("OTEL_{what}_LIMIT")))
        };
        Ok(Some(Settings {
            attributes_max: limit("ATTRIBUTE_COUNT", "attributes").unwrap_or(128),
            // The specification has no limit, but clients choose paths and headers, and thousands
            // of spans may wait.
            value_chars_max: limit("ATTRIBUTE_VALUE_LENGTH", "characters").unwrap_or(1024) as usize,
            collector: Collector::read(variables)?,
            batches: Batches::read(variables),
            sampler: sampler(variables),
            service: (variables.text("OTEL_SERVICE_NAME").or(named))
                .unwrap_or_else(|| service.to_owned()),
            resource,
        }))
    }
}

/// Unlike an application with an SDK, a server does not look for a collector unless it is asked to.
fn is_enabled(variables: &mut Variables) -> bool {
    if variables.is_true("OTEL_SDK_DISABLED") {
        return false;
    }
    let asked = variables.parsed("OTEL_TRACES_EXPORTER", "otlp or none", |list| {
        let has = |name| list.split(',').any(|exporter| exporter.trim() == name);
        (has("otlp") || has("none")).then(|| !has("none"))
    });
    asked.unwrap_or_else(|| variables.text(&variables.of_exporter("ENDPOINT")).is_some())
}

fn sampler(variables: &mut Variables) -> Sampler {
    let expected = "always_on, always_off or traceidratio, optionally after parentbased_";
    let named = variables.parsed("OTEL_TRACES_SAMPLER", expected, |name| {
        let root = name.strip_prefix("parentbased_");
        let sampler = match root.unwrap_or(name) {
            "always_on" => Sampler::AlwaysOn,
            "always_off" => Sampler::AlwaysOff,
            "traceidratio" => Sampler::TraceIdRatioBased(1.0),
            _ => return None,
        };
        Some((sampler, root.is_some()))
    });
    let (mut sampler, follows_parent) = named.unwrap_or((Sampler::AlwaysOn, true));
    if let Sampler::TraceIdRatioBased(ratio) = &mut sampler {
        let parse = |value: &str| {
            value
                .parse()
                .ok()
                .filter(|ratio| (0.0..=1.0).contains(ratio))
        };
        let given = variables.parsed(
            "OTEL_TRACES_SAMPLER_ARG",
            "a number from 0 to 1, such as 0.25",
            parse,
        );
        *ratio = given.unwrap_or(*ratio);
    }
    if follows_parent {
        Sampler::ParentBased(Box::new(sampler))
    } else {
        sampler
    }
}

impl Batches {
    fn read(variables: &mut Variables) -> Batches {
        let mut spans = |name, default| {
            variables
                .number(name, "spans", 1..=SPANS_MAX)
                .unwrap_or(default)
        };
        let queue_max = spans("OTEL_BSP_MAX_QUEUE_SIZE", 2048) as usize;
        let batch_max = spans("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512) as usize;
        let delay = variables.number(
            "OTEL_BSP_SCHEDULE_DELAY",
            "milliseconds",
            0..=MILLISECONDS_MAX,
        );
        Batches {
            queue_max,
            batch_max,
            // Without any pause, the SDK's thread would spin.
            interval: Duration::from_millis(delay.unwrap_or(500).max(1).into()),
        }
    }
}

impl Collector {
    fn read(variables: &mut Variables) -> Result<Collector, ExportError> {
        // The specification prefers protobuf, but lets an exporter keep the default that its users'
        // collectors rely on.
        let protocol = variables.choice(&variables.of_exporter("PROTOCOL"), &PROTOCOLS);
        let protocol = protocol.unwrap_or(Protocol::HttpJson);
        let (url, login) = endpoint(variables, protocol)?;
        let listed = variables.pairs(&variables.of_exporter("HEADERS"), |name, value| {
            Some((
                HeaderName::try_from(name).ok()?,
                HeaderValue::try_from(value).ok()?,
            ))
        });
        let mut headers = HeaderMap::new();
        for (name, mut value) in login
            .map(|login| (AUTHORIZATION, login))
            .into_iter()
            .chain(listed)
        {
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        let compression = variables.of_exporter("COMPRESSION");
        let exporter_timeout = timeout(variables, &variables.of_exporter("TIMEOUT"), 10_000);
        Ok(Collector {
            protocol,
            headers,
            is_compressed: variables.choice(&compression, &[("gzip", true), ("none", false)])
                == Some(true),
            timeout: exporter_timeout.min(timeout(variables, "OTEL_BSP_EXPORT_TIMEOUT", 30_000)),
            tls: (url.scheme_str() == Some("https")).then(|| certificates(variables)),
            url,
        })
    }

    /// The URL without its query, which may contain a key.
    pub(super) fn shown_url(&self) -> String {
        let url = self.url.to_string();
        hide_in_url(url.split_once('?').map_or(&url, |(start, _)| start))
    }

    pub(super) fn protocol_name(&self) -> &'static str {
        let known = PROTOCOLS
            .iter()
            .find(|(_, protocol)| *protocol == self.protocol);
        known.expect("the protocol is one of these").0
    }
}

fn timeout(variables: &mut Variables, name: &str, default: u32) -> Duration {
    let milliseconds = match variables.number(name, "milliseconds", 0..=MILLISECONDS_MAX) {
        Some(0) => MILLISECONDS_MAX,
        given => given.unwrap_or(default),
    };
    Duration::from_millis(milliseconds.into())
}

fn certificates(variables: &Variables) -> ClientFiles {
    let file = |option| {
        variables
            .text(&variables.of_exporter(option))
            .map(Into::into)
    };
    ClientFiles {
        ca: file("CERTIFICATE"),
        allowed: Allowed::default(),
        cert: file("CLIENT_CERTIFICATE"),
        key: file("CLIENT_KEY"),
        insecure_skip_verify: false,
        flags: TLS_VARIABLES,
    }
}

/// The URL to which spans are sent, and the value of `Authorization` if it was written with a user.
fn endpoint(
    variables: &mut Variables,
    protocol: Protocol,
) -> Result<(Uri, Option<HeaderValue>), ExportError> {
    let name = variables.of_exporter("ENDPOINT");
    let (default, path) = match protocol {
        Protocol::Grpc => ("http://localhost:4317", None),
        _ => ("http://localhost:4318", Some("/v1/traces")),
    };
    let written = variables.text(&name).unwrap_or_else(|| default.to_owned());
    // The specification has this rule for gRPC. Guessing `http` would send the keys in the headers
    // unencrypted.
    let is_insecure = variables.is_true(&variables.of_exporter("INSECURE"));
    let guess = (if is_insecure { "http" } else { "https" }, written.as_str());
    let (scheme, rest) = written.split_once("://").unwrap_or(guess);
    let appended = path.filter(|_| name == "OTEL_EXPORTER_OTLP_ENDPOINT");
    let parsed = parse_url(&scheme.to_ascii_lowercase(), rest, appended);
    parsed.ok_or_else(|| ExportError::Url(hide_in_url(&written)))
}

fn parse_url(
    scheme: &str,
    rest: &str,
    appended: Option<&str>,
) -> Option<(Uri, Option<HeaderValue>)> {
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (user, server) = authority.rsplit_once('@').unzip();
    let server = server.unwrap_or(authority);
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let path = appended.map_or(path.to_owned(), |end| {
        [path.trim_end_matches('/'), end].concat()
    });
    let url: Uri = format!("{scheme}://{server}{path}{query}").parse().ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    // `Uri` takes an invalid port for none.
    let is_valid =
        matches!(scheme, "http" | "https") && (host == server || url.port_u16().is_some());
    let login = user.and_then(|user| {
        let mut login: Vec<u8> = percent_decode_str(user).collect();
        login.extend((!user.contains(':')).then_some(b':'));
        HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(login))).ok()
    });
    is_valid.then_some((url, login))
}

#[cfg(test)]
mod tests;
