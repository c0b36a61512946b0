use super::*;

/// Reads variables in the form `NAME=VALUE NAME=VALUE`. `OTEL_` is left out, and `*` stands for
/// `EXPORTER_OTLP_`.
fn read_as(
    list: &str,
    write: fn(&str) -> String,
) -> (Result<Option<Settings>, ExportError>, Vec<String>) {
    let list = list.replace('*', "EXPORTER_OTLP_");
    let lookup = |name: &str| {
        let start = format!("{}=", name.strip_prefix("OTEL_")?);
        let value = list
            .split(' ')
            .rev()
            .find_map(|entry| entry.strip_prefix(&start))?;
        Some(write(value).into())
    };
    let mut variables = Variables::new(&lookup);
    (
        Settings::read(&mut variables, "default"),
        variables.warnings,
    )
}

fn valid(list: &str) -> Option<Settings> {
    let (settings, warnings) = read_as(list, str::to_owned);
    assert_eq!(warnings, [""; 0], "{list}");
    settings.unwrap()
}

#[test]
fn nothing_is_exported_unless_it_is_asked_for() {
    for list in [
        "",
        "*ENDPOINT=",
        "SERVICE_NAME=a",
        "*ENDPOINT=ftp:// SDK_DISABLED=TRUE",
        "*ENDPOINT=ftp:// TRACES_EXPORTER=none",
    ] {
        assert!(valid(list).is_none(), "{list}");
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
        let collector = valid(list).unwrap().collector;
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
        let error = read_as(&format!("*ENDPOINT={url}"), str::to_owned)
            .0
            .unwrap_err();
        assert!(!error.to_string().contains("word"), "{error}");
    }
}

#[test]
fn a_user_in_the_url_logs_in_and_is_not_shown() {
    let collector = valid("*ENDPOINT=http://Aladdin:open%20sesame@c?key=k")
        .unwrap()
        .collector;
    assert_eq!(
        collector.headers[AUTHORIZATION],
        "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="
    );
    assert_eq!(collector.shown_url(), "http://c/v1/traces");
    let collector = valid("*ENDPOINT=http://a:b@c *HEADERS=Authorization=Bearer%20x==")
        .unwrap()
        .collector;
    assert_eq!(collector.headers[AUTHORIZATION], "Bearer x==");
}

#[test]
fn the_name_of_the_service_has_three_sources() {
    let name = |list| valid(&format!("*ENDPOINT=c {list}")).unwrap().service;
    assert_eq!(name(""), "default");
    assert_eq!(name("RESOURCE_ATTRIBUTES=service.name=a%2Cb,"), "a,b");
    assert_eq!(
        name("RESOURCE_ATTRIBUTES=service.name=a SERVICE_NAME=b"),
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
    let clean = valid(all).unwrap();
    assert_eq!(
        format!("{:?}", clean.sampler),
        "ParentBased(TraceIdRatioBased(0.25))"
    );
    assert_eq!((clean.attributes_max, clean.value_chars_max), (5, 6));
    assert_eq!((clean.batches.queue_max, clean.batches.batch_max), (4, 3));
    assert_eq!(clean.batches.interval, Duration::from_millis(1));
    assert_eq!(clean.collector.timeout, Duration::from_millis(2));
    let forms: [fn(&str) -> String; 4] = [
        |value| format!(" {value}\r"),
        |value| format!("\"{value}\"\r\n"),
        |value| format!("'{value}' # why"),
        |value| format!("\u{feff}“{value}”"),
    ];
    for form in forms {
        let (settings, warnings) = read_as(all, form);
        let settings = settings.unwrap().unwrap();
        assert_eq!(warnings, [""; 0]);
        assert_eq!(format!("{settings:?}"), format!("{clean:?}"));
        assert_eq!(settings.collector.headers, clean.collector.headers);
    }
}

#[test]
fn an_invalid_value_is_named_and_leaves_the_default() {
    let default = format!("{:?}", valid("*ENDPOINT=c"));
    for variable in [
        "*PROTOCOL=thrift",
        "*COMPRESSION=zstd",
        "*TIMEOUT=10s",
        "*HEADERS=Authorization:secret",
        "*HEADERS=a=secret%0A",
        "SDK_DISABLED=1",
        "TRACES_EXPORTER=zipkin",
        "TRACES_SAMPLER=xray",
        "PROPAGATORS=b3",
        "RESOURCE_ATTRIBUTES==a",
        "BSP_MAX_QUEUE_SIZE=0",
        "BSP_MAX_QUEUE_SIZE=4000000000",
        "BSP_SCHEDULE_DELAY=-1",
    ] {
        let (settings, warnings) = read_as(&format!("*ENDPOINT=c {variable}"), str::to_owned);
        assert_eq!(format!("{:?}", settings.unwrap()), default, "{variable}");
        let name = variable.split_once('=').unwrap().0.trim_start_matches('*');
        let is_named =
            matches!(&warnings[..], [only] if only.contains(name) && !only.contains("secret"));
        assert!(is_named, "{variable}: {warnings:?}");
    }
    for ratio in ["NaN", "25", "25%"] {
        let list = format!("*ENDPOINT=c TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG={ratio}");
        let (settings, warnings) = read_as(&list, str::to_owned);
        assert_eq!(
            format!("{:?}", settings.unwrap().unwrap().sampler),
            "TraceIdRatioBased(1.0)"
        );
        assert_eq!(warnings.len(), 1);
    }
}
