//! Tests of how the settings for exporting traces are read from OpenTelemetry's variables.

use super::*;

const NO_WARNINGS: [&str; 0] = [];

/// Reads variables in the form `NAME=VALUE NAME=VALUE`. `OTEL_` is left out, and `*` stands for
/// `EXPORTER_OTLP_`, so `*ENDPOINT` means `OTEL_EXPORTER_OTLP_ENDPOINT`. Each value is passed
/// through `format_value`. Returns the settings and the warnings.
fn read_settings(
    list: &str,
    format_value: fn(&str) -> String,
) -> (Result<Option<ExportSettings>, ExportError>, Vec<String>) {
    let list = list.replace('*', "EXPORTER_OTLP_");
    let lookup = |name: &str| {
        let prefix = format!("{}=", name.strip_prefix("OTEL_")?);
        let value = list
            .split(' ')
            .rev()
            .find_map(|entry| entry.strip_prefix(&prefix))?;
        Some(format_value(value).into())
    };

    let mut variables = EnvReader::new(&lookup);
    (
        ExportSettings::read(&mut variables, "default"),
        variables.warnings,
    )
}

fn read_valid_settings(list: &str) -> Option<ExportSettings> {
    let (settings, warnings) = read_settings(list, str::to_owned);
    assert_eq!(warnings, NO_WARNINGS, "{list}");
    settings.unwrap()
}

#[test]
fn export_is_disabled_unless_configured() {
    for list in [
        "",
        "*ENDPOINT=",
        "SERVICE_NAME=a",
        "*ENDPOINT=ftp:// SDK_DISABLED=TRUE",
        "*ENDPOINT=ftp:// TRACES_EXPORTER=none",
    ] {
        assert!(read_valid_settings(list).is_none(), "{list}");
    }
}

#[test]
fn endpoints_follow_the_specification() {
    for (list, url) in [
        ("*ENDPOINT=http://c:1", "http://c:1/v1/traces"),
        ("*ENDPOINT=HTTP://[::1]:1/a/", "http://[::1]:1/a/v1/traces"),
        ("*ENDPOINT=https://c?key=k", "https://c/v1/traces?key=k"),
        ("*ENDPOINT=http://c *TRACES_ENDPOINT=http://d", "http://d/"),
        ("*ENDPOINT=http://c *TRACES_ENDPOINT=", "http://c/v1/traces"),
        ("*ENDPOINT=c:1 *PROTOCOL=grpc", "https://c:1/"),
        ("*ENDPOINT=c:1 *PROTOCOL=grpc *INSECURE=true", "http://c:1/"),
        ("*ENDPOINT=https://c *INSECURE=true", "https://c/v1/traces"),
        ("TRACES_EXPORTER=otlp", "http://localhost:4318/v1/traces"),
        (
            "TRACES_EXPORTER=console,otlp *TRACES_PROTOCOL=grpc",
            "http://localhost:4317/",
        ),
    ] {
        let collector = read_valid_settings(list).unwrap().collector;
        assert_eq!(collector.url.to_string(), url, "{list}");
        assert_eq!(collector.tls.is_some(), url.starts_with("https"), "{list}");
    }

    for url in [
        "ftp://c",
        "http://",
        "http://:1",
        "http://c:99999",
        "http://me:hidden/word@c",
    ] {
        let (settings, _warnings) = read_settings(&format!("*ENDPOINT={url}"), str::to_owned);
        let error = settings.unwrap_err();
        // The error must not reveal any part of the password in the last URL.
        assert!(!error.to_string().contains("word"), "{error}");
    }
}

#[test]
fn url_credentials_become_basic_auth_and_are_redacted() {
    let collector = read_valid_settings("*ENDPOINT=http://Aladdin:open%20sesame@c?key=k")
        .unwrap()
        .collector;
    assert_eq!(
        collector.headers[AUTHORIZATION],
        "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="
    );
    assert_eq!(collector.redacted_url(), "http://c/v1/traces");

    let collector =
        read_valid_settings("*ENDPOINT=http://a:b@c *HEADERS=Authorization=Bearer%20x==")
            .unwrap()
            .collector;
    assert_eq!(collector.headers[AUTHORIZATION], "Bearer x==");
}

#[test]
fn header_values_may_be_utf8() {
    let settings = read_valid_settings("*ENDPOINT=c *HEADERS=team=Z%C3%BCrich").unwrap();
    assert_eq!(settings.collector.headers["team"], "Zürich");
}

#[test]
fn service_name_variable_overrides_resource_attribute_and_default() {
    let service_name = |list| {
        read_valid_settings(&format!("*ENDPOINT=c {list}"))
            .unwrap()
            .service
    };
    assert_eq!(service_name(""), "default");
    assert_eq!(
        service_name("RESOURCE_ATTRIBUTES=service.name=a%2Cb,"),
        "a,b"
    );
    assert_eq!(
        service_name("RESOURCE_ATTRIBUTES=service.name=a SERVICE_NAME=b"),
        "b"
    );
}

#[test]
fn stray_quotes_and_line_ends_change_nothing() {
    let all = "*ENDPOINT=https://c *PROTOCOL=grpc *HEADERS=a=1,b=2 *COMPRESSION=gzip *TIMEOUT=0 *CERTIFICATE=ca \
               *CLIENT_CERTIFICATE=cert *CLIENT_KEY=key SDK_DISABLED=false TRACES_EXPORTER=otlp SERVICE_NAME=a \
               RESOURCE_ATTRIBUTES=a=1 TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.25 \
               BSP_SCHEDULE_DELAY=1 BSP_EXPORT_TIMEOUT=2 BSP_MAX_QUEUE_SIZE=4 BSP_MAX_EXPORT_BATCH_SIZE=3 \
               ATTRIBUTE_COUNT_LIMIT=5 SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT=6";
    let clean = read_valid_settings(all).unwrap();
    assert_eq!(
        format!("{:?}", clean.sampler),
        "ParentBased(TraceIdRatioBased(0.25))"
    );
    assert_eq!((clean.attributes_max, clean.value_chars_max), (5, 6));
    assert_eq!((clean.batches.queue_max, clean.batches.batch_max), (4, 3));
    assert_eq!(clean.batches.interval, Duration::from_millis(1));
    assert_eq!(clean.collector.timeout, Duration::from_millis(2));

    let formatters: [fn(&str) -> String; 4] = [
        |value| format!(" {value}\r"),
        |value| format!("\"{value}\"\r\n"),
        |value| format!("'{value}' # why"),
        |value| format!("\u{feff}“{value}”"),
    ];
    for format_value in formatters {
        let (settings, warnings) = read_settings(all, format_value);
        let settings = settings.unwrap().unwrap();
        assert_eq!(warnings, NO_WARNINGS);
        assert_eq!(format!("{settings:?}"), format!("{clean:?}"));
        assert_eq!(settings.collector.headers, clean.collector.headers);
    }
}

#[test]
fn invalid_value_warns_and_keeps_the_default() {
    let default = format!("{:?}", read_valid_settings("*ENDPOINT=c"));
    for variable in [
        "*PROTOCOL=thrift",
        "*COMPRESSION=zstd",
        "*TIMEOUT=10s",
        // The first header lacks its `=`, and the second has an encoded line feed in its value.
        // Headers can hold credentials, so the warning must not contain "secret".
        "*HEADERS=Authorization:secret",
        "*HEADERS=a=secret%0A",
        "SDK_DISABLED=1",
        "TRACES_EXPORTER=zipkin",
        "TRACES_SAMPLER=xray",
        "PROPAGATORS=b3",
        // The attribute has no name.
        "RESOURCE_ATTRIBUTES==a",
        "BSP_MAX_QUEUE_SIZE=0",
        "BSP_MAX_QUEUE_SIZE=4000000000",
        "BSP_SCHEDULE_DELAY=-1",
    ] {
        let (settings, warnings) = read_settings(&format!("*ENDPOINT=c {variable}"), str::to_owned);
        assert_eq!(format!("{:?}", settings.unwrap()), default, "{variable}");

        let (name, _value) = variable.split_once('=').unwrap();
        let name = name.trim_start_matches('*');
        let has_one_safe_warning = matches!(
            &warnings[..],
            [warning] if warning.contains(name) && !warning.contains("secret")
        );
        assert!(has_one_safe_warning, "{variable}: {warnings:?}");
    }

    // A ratio must be a number from 0 to 1, not a percentage. The default is 1.
    for ratio in ["NaN", "25", "25%"] {
        let list = format!("*ENDPOINT=c TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG={ratio}");
        let (settings, warnings) = read_settings(&list, str::to_owned);
        assert_eq!(
            format!("{:?}", settings.unwrap().unwrap().sampler),
            "TraceIdRatioBased(1.0)"
        );
        assert_eq!(warnings.len(), 1);
    }
}
