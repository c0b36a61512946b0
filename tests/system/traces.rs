//! Tests how nodes and balancers export traces under OpenTelemetry's environment variables. A mock
//! collector decodes the spans with the official OTLP types.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use kv_client::{Client, Config};
use kv_proto::etcdserverpb::RangeRequest;
use kv_serve::{Clients, Port, Security, Timing};
use kv_tls::{AllowedCertificates, FlagNames, Protocols, ServerFiles, ServerTls};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::{Span, span::SpanKind, status::StatusCode};
use parking_lot::Mutex;
use prost::Message;
use quorate_harness::{
    DEADLINE, Execute, Process, eventually, get, http_client, quorate, quorate_path, reserve_ports,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::codegen::Service;

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT_SPAN_ID: &str = "00f067aa0ba902b7";

/// A W3C `traceparent` header. The flags are `01` for a sampled trace, and `00` otherwise.
fn traceparent(flags: &str) -> String {
    format!("00-{TRACE_ID}-{PARENT_SPAN_ID}-{flags}")
}

/// A span, with the headers and the resource of its batch.
#[derive(Clone, Debug)]
struct ExportedSpan {
    headers: HeaderMap,
    resource: Value,
    span: Span,
}

fn attributes_to_json(attributes: &[KeyValue]) -> Value {
    let fields = attributes.iter().map(|pair| {
        let value = match pair.value.clone().unwrap().value.unwrap() {
            any_value::Value::StringValue(text) => json!(text),
            any_value::Value::IntValue(number) => json!(number),
            other => panic!("{other:?}"),
        };
        (pair.key.clone(), value)
    });
    fields.collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A collector for OTLP over gRPC, and over HTTP with protobuf or JSON. On other paths it acts as a
/// backend that responds with the headers that it gets, with status 500 under `/fail`.
#[derive(Clone)]
struct Collector {
    address: String,
    spans: Arc<Mutex<Vec<ExportedSpan>>>,
}

impl Collector {
    async fn start(security: Security) -> Collector {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let collector = Collector {
            address: listener.local_addr().unwrap().to_string(),
            spans: Arc::default(),
        };
        let (connections_max, requests_max) = (100, 100);
        let port = Port {
            security,
            clients: Clients::new(connections_max, requests_max),
            timing: Timing::default(),
            window_bytes: 1 << 20,
            stop: CancellationToken::new(),
            drain_timeout: Duration::ZERO,
        };

        let collector_for_connections = collector.clone();
        tokio::spawn(port.serve(listener, move |_| {
            let collector = collector_for_connections.clone();
            move |request| collector.clone().handle_request(request.map(Body::new))
        }));
        collector
    }

    async fn handle_request(self, request: Request<Body>) -> Response<Body> {
        // An export over gRPC.
        if request.uri().path().starts_with("/opentelemetry.") {
            let mut server =
                TraceServiceServer::new(self).accept_compressed(CompressionEncoding::Gzip);
            return server.call(request).await.unwrap().map(Body::new);
        }

        let (head, body) = request.into_parts();
        let mut body = body.collect().await.unwrap().to_bytes().to_vec();
        // A request that the balancer has forwarded to its backend.
        if head.uri.path() != "/v1/traces" {
            let headers = head.headers.iter();
            let headers: Value = headers
                .map(|(name, value)| (name.as_str(), value.to_str().ok()))
                .collect();
            let status = if head.uri.path().starts_with("/fail") {
                500
            } else {
                200
            };
            return Response::builder()
                .status(status)
                .body(headers.to_string().into())
                .unwrap();
        }

        // An export over HTTP.
        if head.headers.contains_key("content-encoding") {
            let compressed = std::mem::take(&mut body);
            flate2::read::GzDecoder::new(&compressed[..])
                .read_to_end(&mut body)
                .unwrap();
        }

        let batch = if head.headers["content-type"] == "application/json" {
            serde_json::from_slice(&body).unwrap()
        } else {
            ExportTraceServiceRequest::decode(&body[..]).unwrap()
        };
        self.record_spans(&head.headers, batch);
        Response::default()
    }

    fn record_spans(&self, headers: &HeaderMap, batch: ExportTraceServiceRequest) {
        for group in batch.resource_spans {
            let resource = attributes_to_json(&group.resource.unwrap().attributes);
            let spans = group.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.spans.lock().extend(spans.map(|span| ExportedSpan {
                headers: headers.clone(),
                resource: resource.clone(),
                span,
            }));
        }
    }

    /// Waits for the first span with this attribute.
    async fn wait_for_span(&self, name: &str, value: &str) -> ExportedSpan {
        eventually(&format!("a span with {name} = {value}"), || async {
            let spans = self.spans.lock();
            let found = spans
                .iter()
                .find(|exported| attributes_to_json(&exported.span.attributes)[name] == value);
            found.cloned().ok_or_else(|| format!("{spans:?}"))
        })
        .await
    }

    fn endpoint_variable(&self) -> String {
        format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://{}", self.address)
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> tonic::Result<tonic::Response<ExportTraceServiceResponse>> {
        let (metadata, _, batch) = request.into_parts();
        self.record_spans(&metadata.into_headers(), batch);
        Ok(ExportTraceServiceResponse::default().into())
    }
}

/// A node or balancer that runs with the given environment variables.
struct Server {
    url: String,
    process: Process,
    _dir: TempDir,
}

impl Server {
    /// Starts a balancer that forwards HTTP requests to `backend`, its web app (`--web-seed`).
    async fn start_balancer(backend: &Collector, variables: &[&str]) -> Server {
        Server::start(variables, |port| {
            format!(
                "balancer --web-seed {} --listen-http 127.0.0.1:{port} --listen-stats 127.0.0.1:{} --listen-client 127.0.0.1:{}",
                backend.address,
                port + 1,
                port + 2
            )
        })
        .await
    }

    async fn start_node(variables: &[&str]) -> Server {
        Server::start(variables, |port| {
            format!(
                "node --data-dir data --listen-client-urls http://127.0.0.1:{port} --listen-peer-urls http://127.0.0.1:{}",
                port + 1
            )
        })
        .await
    }

    /// Runs `env VARIABLES quorate ARGS`, and waits until the server is ready. `make_args` gets the
    /// first of three free ports. In its result, the word `data` stands for a temporary directory.
    async fn start(variables: &[&str], make_args: impl Fn(u16) -> String) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let port = reserve_ports(3);
        let mut args: Vec<String> = variables
            .iter()
            .map(|&variable| variable.to_owned())
            .collect();
        args.push(quorate_path().to_owned());
        args.extend(make_args(port).split(' ').map(|word| match word {
            "data" => dir.path().join(word).display().to_string(),
            _ => word.to_owned(),
        }));

        let server = Server {
            url: format!("http://127.0.0.1:{port}"),
            process: Process::start_program(Path::new("env"), "server", dir.path(), args),
            _dir: dir,
        };

        eventually("a server that responds", || async {
            let response = get(format!("{}/readyz", server.url)).await;
            let response = response.and_then(reqwest::Response::error_for_status);
            response.map_err(|error| format!("{error}: {}", server.process.log_tail()))
        })
        .await;
        server
    }

    /// Sends a request through the balancer, and returns the headers that the backend received.
    async fn send_and_echo_headers(
        &self,
        path: &str,
        headers: &[(&str, &str)],
    ) -> BTreeMap<String, String> {
        let request = http_client().get(format!("{}{path}", self.url));
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        request.send().await.unwrap().json().await.unwrap()
    }

    async fn stop(&mut self) {
        assert!(self.process.terminate(DEADLINE).await.success());
    }
}

/// Creates certificates, and a collector that only accepts clients with one of them.
async fn start_tls_collector(dir: &Path) -> Collector {
    quorate().arg("certs").arg(dir).run().assert_success();
    let tls = ServerTls::load(ServerFiles {
        cert: dir.join("server.pem"),
        key: dir.join("server-key.pem"),
        trusted_ca: Some(dir.join("client-ca.pem")),
        // Any name in a client certificate is allowed.
        allowed: AllowedCertificates::default(),
        protocols: Protocols::default(),
        // The names of flags are needed only for error messages.
        flags: FlagNames {
            cert: "",
            key: "",
            ca: "",
            client_auth: "",
        },
    });
    Collector::start(Security::Tls(tls.unwrap())).await
}

#[tokio::test]
async fn every_protocol_carries_headers_and_resource_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    let backend = Collector::start(Security::Plain).await;
    let collector = start_tls_collector(dir.path()).await;
    let file_variable = |option, name| {
        format!(
            "OTEL_EXPORTER_OTLP_{option}={}",
            dir.path().join(name).display()
        )
    };

    for (protocol, content_type, encoding_header) in [
        ("", "application/json", "content-encoding"),
        (
            "http/protobuf",
            "application/x-protobuf",
            "content-encoding",
        ),
        ("grpc", "application/grpc", "grpc-encoding"),
    ] {
        // The values keep their quotes and `\r`, as when `docker --env-file` reads a file that was
        // saved on Windows.
        let variables = [
            &format!(
                "OTEL_EXPORTER_OTLP_ENDPOINT=\"https://{}\"\r",
                collector.address
            ),
            &format!("OTEL_EXPORTER_OTLP_PROTOCOL={protocol}\r"),
            "OTEL_EXPORTER_OTLP_HEADERS='x-team=a, x-api-key=top%20secret'\r",
            "OTEL_EXPORTER_OTLP_COMPRESSION=\"gzip\"\r",
            "OTEL_RESOURCE_ATTRIBUTES=\"service.instance.id=a%2Cb\"\r",
            "OTEL_SERVICE_NAME=edge\r",
            "QUORATE_LOG_LEVEL=debug",
            &file_variable("CERTIFICATE", "client-ca.pem"),
            &file_variable("CLIENT_CERTIFICATE", "client.pem"),
            &file_variable("CLIENT_KEY", "client-key.pem"),
        ];

        let balancer = Server::start_balancer(&backend, &variables).await;
        let id = &balancer.send_and_echo_headers("/", &[]).await["x-request-id"];
        let ExportedSpan {
            headers,
            resource,
            span,
        } = collector.wait_for_span("quorate.request_id", id).await;

        assert_eq!(&hex(&span.trace_id), id);
        assert_eq!(headers["content-type"], content_type);
        assert_eq!(headers[encoding_header], "gzip");

        let custom_headers = headers
            .iter()
            .filter(|(name, _)| name.as_str().contains("x-"));
        let custom_headers: Value = custom_headers
            .map(|(name, value)| (name.as_str(), value.to_str().unwrap()))
            .collect();
        assert_eq!(
            custom_headers,
            json!({"x-team": "a", "x-api-key": "top secret"})
        );
        assert_eq!(resource["service.name"], "edge");
        assert_eq!(resource["service.instance.id"], "a,b");
        assert!(!balancer.process.log().contains("secret"));
    }
}

#[tokio::test]
async fn the_span_of_a_request_follows_the_conventions() {
    let collector = Collector::start(Security::Plain).await;
    let balancer = Server::start_balancer(&collector, &[&collector.endpoint_variable()]).await;
    // The `traceparent` has a future version (`cc`), all flags set, and an extra field. It must be
    // forwarded as version `00`, with only the two known flags (`03`).
    let headers = [
        (
            "traceparent",
            &*format!("cc-{TRACE_ID}-{PARENT_SPAN_ID}-ff-more"),
        ),
        ("tracestate", "vendor=1"),
        ("user-agent", &"x".repeat(5000)),
        ("host", "shop.example"),
        ("x-request-id", "order-1"),
    ];

    let forwarded = balancer
        .send_and_echo_headers("/fail?token=secret", &headers)
        .await;
    let span = collector.wait_for_span("url.path", "/fail").await.span;

    assert_eq!(
        forwarded["traceparent"],
        format!("00-{TRACE_ID}-{}-03", hex(&span.span_id))
    );
    assert_eq!(
        (&*forwarded["tracestate"], &*span.trace_state),
        ("vendor=1", "vendor=1")
    );
    assert_eq!(hex(&span.parent_span_id), PARENT_SPAN_ID);
    assert_eq!((&*span.name, span.kind()), ("GET", SpanKind::Server));
    assert_eq!(span.status.unwrap().code(), StatusCode::Error);

    let expected = json!({
        "http.request.method": "GET", "url.scheme": "http", "url.path": "/fail", "url.query": "token=REDACTED",
        "http.response.status_code": 500, "error.type": "500", "network.protocol.version": "1.1",
        "server.address": "shop.example", "server.port": 80, "client.address": "127.0.0.1",
        "user_agent.original": "x".repeat(1024), "quorate.request_id": "order-1",
    });
    assert_eq!(attributes_to_json(&span.attributes), expected);

    // An invalid `traceparent` starts a new sampled trace, which does not inherit `tracestate`.
    let forwarded = balancer
        .send_and_echo_headers("/", &[("traceparent", "x"), ("tracestate", "vendor=1")])
        .await;
    assert!(forwarded["traceparent"].ends_with("-01") && !forwarded.contains_key("tracestate"));

    // A parent that is not sampled is forwarded unchanged.
    let unsampled = traceparent("00");
    let forwarded = balancer
        .send_and_echo_headers("/", &[("traceparent", &unsampled)])
        .await;
    assert_eq!(forwarded["traceparent"], unsampled);
}

#[tokio::test]
async fn balancer_forwards_the_context_of_unrecorded_traces_unchanged() {
    let collector = Collector::start(Security::Plain).await;
    // Four ways to record nothing: no collector, a disabled SDK, no exporter, and a sampling ratio
    // of zero.
    for variables in [
        &[][..],
        &[
            collector.endpoint_variable().as_str(),
            "OTEL_SDK_DISABLED=true",
        ],
        &[
            collector.endpoint_variable().as_str(),
            "OTEL_TRACES_EXPORTER=none",
        ],
        &[
            collector.endpoint_variable().as_str(),
            "OTEL_TRACES_SAMPLER=traceidratio",
            "OTEL_TRACES_SAMPLER_ARG=0",
        ],
    ] {
        let mut balancer = Server::start_balancer(&collector, variables).await;
        let forwarded = balancer.send_and_echo_headers("/", &[]).await;
        assert!(forwarded.contains_key("x-request-id") && !forwarded.contains_key("traceparent"));

        // A parent that is not sampled, one that is, one of a future version, and an invalid one.
        for parent in [
            traceparent("00"),
            traceparent("01"),
            format!("cc-{TRACE_ID}-{PARENT_SPAN_ID}-ff-more"),
            "x".into(),
        ] {
            let forwarded = balancer
                .send_and_echo_headers("/", &[("traceparent", &parent), ("tracestate", "a=1")])
                .await;
            assert_eq!(
                (&forwarded["traceparent"], &*forwarded["tracestate"]),
                (&parent, "a=1")
            );
        }

        balancer.stop().await;
        assert!(collector.spans.lock().is_empty(), "{variables:?}");
    }
}

#[tokio::test]
async fn a_node_records_the_calls_of_a_trace() {
    let collector = Collector::start(Security::Plain).await;
    let node = Server::start_node(&[
        &collector.endpoint_variable(),
        "OTEL_EXPORTER_OTLP_PROTOCOL=grpc",
    ])
    .await;
    let client = Client::new(Config::new([node.url.clone()])).unwrap();
    let range_request = |revision| RangeRequest {
        key: "any".into(),
        revision,
        ..RangeRequest::default()
    };

    // The first call belongs to no trace, and must not be recorded. The third asks for a future
    // revision. That is the client's error, so it does not mark the span as failed.
    let (latest_revision, future_revision) = (0, 1 << 40);
    client.range(range_request(latest_revision)).await.unwrap();
    let context = quorate_trace::Context::new();
    quorate_trace::within(context, client.range(range_request(latest_revision)))
        .await
        .unwrap();
    quorate_trace::within(context, client.range(range_request(future_revision)))
        .await
        .unwrap_err();

    for status in ["OK", "OUT_OF_RANGE"] {
        let ExportedSpan { resource, span, .. } = collector
            .wait_for_span("rpc.response.status_code", status)
            .await;
        assert_eq!(resource["service.name"], "quorate-node");
        assert_eq!(hex(&span.trace_id), context.trace_id());
        let attributes = attributes_to_json(&span.attributes);
        assert_eq!(span.name, "etcdserverpb.KV/Range");
        assert_eq!(attributes["rpc.method"], span.name);
        assert_eq!(attributes["rpc.system.name"], "grpc");
        assert_eq!(span.status.unwrap().code(), StatusCode::Unset);
    }
}

#[tokio::test]
async fn node_starts_despite_invalid_tracing_variables() {
    let closed_endpoint = format!(
        "OTEL_EXPORTER_OTLP_ENDPOINT=https://127.0.0.1:{}",
        reserve_ports(1)
    );
    for (variables, warning) in [
        (
            &["OTEL_EXPORTER_OTLP_ENDPOINT=ftp://me:secret@127.0.0.1"][..],
            "is not a URL",
        ),
        (
            &[&closed_endpoint, "SSL_CERT_FILE=/dev/null", "SSL_CERT_DIR="],
            "SSL_CERT_FILE",
        ),
        (
            &[
                &closed_endpoint,
                "OTEL_EXPORTER_OTLP_CERTIFICATE=/dev/null",
                "OTEL_TRACES_SAMPLER=half",
            ],
            "OTEL_TRACES_SAMPLER has no effect",
        ),
    ] {
        let log = Server::start_node(variables).await.process.log();
        assert!(
            log.contains("not exporting traces") && log.contains(warning),
            "{log}"
        );
        assert!(!log.contains("secret"), "{log}");
    }
}

#[tokio::test]
async fn a_collector_that_fails_causes_one_warning() {
    let backend = Collector::start(Security::Plain).await;
    let silent_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (address, timeout_ms, expected_error) in [
        (format!("127.0.0.1:{}", reserve_ports(1)), 10_000, "refused"),
        (
            format!("{}/fail", backend.address),
            10_000,
            "status code: 500",
        ),
        (
            silent_listener.local_addr().unwrap().to_string(),
            20,
            "no response within 20 ms",
        ),
    ] {
        let variables = [
            &*format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://me:secret@{address}"),
            &format!("OTEL_EXPORTER_OTLP_TIMEOUT={timeout_ms}"),
            "OTEL_BSP_MAX_QUEUE_SIZE=2",
        ];

        let mut balancer = Server::start_balancer(&backend, &variables).await;
        balancer
            .process
            .wait_until_logged("cannot export traces")
            .await;
        // More requests produce more spans that cannot be exported, but no further warning.
        for _ in 0..20 {
            balancer.send_and_echo_headers("/", &[]).await;
        }
        balancer.stop().await;

        let log = balancer.process.log();
        let warnings: Vec<_> = log
            .lines()
            .filter(|line| line.contains("cannot export traces"))
            .collect();
        assert!(
            matches!(warnings[..], [only] if only.contains(expected_error)),
            "{log}"
        );
        assert!(!log.contains("secret"), "{log}");
    }
}

#[tokio::test]
async fn shutdown_flushes_pending_spans_with_a_timeout() {
    let collector = Collector::start(Security::Plain).await;
    // With an export interval of a day, only the shutdown exports the span.
    let long_delay = "OTEL_BSP_SCHEDULE_DELAY=86400000";
    let mut balancer =
        Server::start_balancer(&collector, &[&collector.endpoint_variable(), long_delay]).await;
    balancer.send_and_echo_headers("/last", &[]).await;
    assert!(collector.spans.lock().is_empty());
    balancer.stop().await;
    collector.wait_for_span("url.path", "/last").await;

    let silent_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!(
        "OTEL_EXPORTER_OTLP_ENDPOINT=http://{}",
        silent_listener.local_addr().unwrap()
    );
    // A timeout of 0 means no limit, so only the timeout of the shutdown ends the export.
    let variables = [
        &endpoint,
        "OTEL_EXPORTER_OTLP_TIMEOUT=0",
        "OTEL_BSP_EXPORT_TIMEOUT=0",
    ];
    let mut balancer = Server::start_balancer(&collector, &variables).await;
    balancer.stop().await;
    balancer
        .process
        .wait_until_logged("the last spans may be lost")
        .await;
}
