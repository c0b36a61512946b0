//! HTTP/1.1 connections to backends, byte by byte: when they are reused, and what happens if both
//! sides send at once.
//!
//! In the HTTP messages of these tests, `|` stands for CRLF.

use http_body_util::BodyExt;
use loadbalancer::Kind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::support::*;

const GET: &str = "GET / HTTP/1.1|host: a||";
/// Never retried, so it fails if it is sent on a connection that cannot be used.
const POST: &str = "POST / HTTP/1.1|host: a|content-length: 2||hi";

/// One end of a connection. In the text that it sends and reads, `|` stands for CRLF, so `||` ends
/// a head.
pub(crate) struct RawConnection {
    pub(crate) stream: TcpStream,
}

impl RawConnection {
    pub(crate) fn new(stream: TcpStream) -> RawConnection {
        RawConnection { stream }
    }

    pub(crate) async fn send(&mut self, text: &str) {
        self.stream
            .write_all(text.replace('|', "\r\n").as_bytes())
            .await
            .unwrap();
    }

    pub(crate) async fn read_until_closed(&mut self) -> String {
        self.read_until("").await
    }

    /// Reads up to and including `end`. If `end` is empty, reads until the connection is closed.
    pub(crate) async fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while end.is_empty() || !text.ends_with(end) {
            match timeout(TIMEOUT, self.stream.read_u8()).await.expect(&text) {
                Ok(b'\r') => {}
                Ok(b'\n') => text.push('|'),
                Ok(byte) => text.push(byte.into()),
                Err(_) if end.is_empty() => break,
                Err(error) => panic!("{error} after {text:?}"),
            }
        }
        text
    }
}

/// A balancer whose only backend is played by the test.
pub(crate) struct ScriptedBackend {
    pub(crate) fixture: Fixture,
    accepted_connections: mpsc::UnboundedReceiver<TcpStream>,
}

impl ScriptedBackend {
    pub(crate) async fn new() -> ScriptedBackend {
        ScriptedBackend::with_settings(test_settings()).await
    }

    pub(crate) async fn with_settings(settings: loadbalancer::Settings) -> ScriptedBackend {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let fixture = Fixture::start(settings).await;
        // `test_settings` makes the balancer look up its web backends under the host name `apps`.
        fixture
            .resolver
            .set("apps", [listener.local_addr().unwrap()]);

        // Respond to health checks here, and pass all other connections to the test.
        let (accepted_sender, accepted_connections) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut request_start = [0; 64];
                stream.peek(&mut request_start).await.unwrap();
                if request_start.starts_with(b"GET /readyz") {
                    let mut check = RawConnection::new(stream);
                    check.read_until("||").await;
                    check
                        .send("HTTP/1.1 204 No Content|connection: close||")
                        .await;
                } else {
                    accepted_sender.send(stream).unwrap();
                }
            }
        });

        fixture.wait_until_usable(Kind::Web, 1).await;
        ScriptedBackend {
            fixture,
            accepted_connections,
        }
    }

    /// Sends a request from a new client, and returns the client's connection and the next
    /// connection that the backend accepts.
    pub(crate) async fn send_and_accept(&mut self, text: &str) -> (RawConnection, RawConnection) {
        (self.connect_and_send(text).await, self.accept().await)
    }

    pub(crate) async fn connect_and_send(&self, text: &str) -> RawConnection {
        let mut client = RawConnection::new(
            TcpStream::connect(self.fixture.addr(Kind::Web))
                .await
                .unwrap(),
        );
        client.send(text).await;
        client
    }

    pub(crate) async fn accept(&mut self) -> RawConnection {
        let backend = timeout(TIMEOUT, self.accepted_connections.recv())
            .await
            .expect("a new connection");
        RawConnection::new(backend.unwrap())
    }

    /// Checks that the next request gets a new connection, and its own response.
    pub(crate) async fn assert_new_connection_is_used(&mut self) {
        let (mut client, mut backend) = self.send_and_accept(POST).await;
        backend.read_until("||hi").await;
        backend
            .send("HTTP/1.1 201 Created|content-length: 0||")
            .await;
        assert_eq!(client.read_until("|").await, "HTTP/1.1 201 Created|");
    }
}

#[tokio::test]
async fn a_connection_is_reused_after_a_chunked_response() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;

    for body in ["one", "two"] {
        backend.read_until("||").await;
        backend
            .send("HTTP/1.1 100 Continue||HTTP/1.1 200 Fine|")
            .await;
        backend
            .send(&format!("transfer-encoding: chunked||3|{body}|0||"))
            .await;

        assert_eq!(client.read_until("|").await, "HTTP/1.1 200 Fine|");
        client.read_until(&format!("{body}|0||")).await;
        client.send(GET).await;
    }
}

#[tokio::test]
async fn a_connection_is_not_reused_if_the_backend_has_sent_too_much_or_wants_to_close_it() {
    for response in [
        "HTTP/1.1 200 OK|content-length: 2||okHTTP/1.1 202 Accepted|content-length: 0||",
        "HTTP/1.1 200 OK|content-length: 2|connection: close||ok",
        "HTTP/1.0 200 OK|content-length: 2||ok",
        "HTTP/1.1 200 OK|content-length: 2|keep-alive: timeout=0||ok",
        "HTTP/1.1 200 OK|content-length: 99|transfer-encoding: chunked||2|ok|0||",
    ] {
        let mut scripted = ScriptedBackend::new().await;
        let (mut client, mut backend) = scripted.send_and_accept(GET).await;

        backend.read_until("||").await;
        backend.send(response).await;
        assert_eq!(client.read_until("|").await, "HTTP/1.1 200 OK|");
        client.read_until("|ok").await;

        scripted.assert_new_connection_is_used().await;
    }
}

#[tokio::test]
async fn idle_connection_closed_by_the_backend_is_not_reused() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;
    backend.send("HTTP/1.1 204 No Content||").await;
    client.read_until("||").await;

    backend.stream.shutdown().await.unwrap();
    backend.read_until_closed().await;
    scripted.assert_new_connection_is_used().await;
}

#[tokio::test]
async fn the_rest_of_an_abandoned_response_reaches_no_other_client() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;
    backend
        .send("HTTP/1.1 200 OK|content-length: 9||part")
        .await;
    client.read_until("||part").await;

    drop(client);
    backend.read_until_closed().await;
    scripted.assert_new_connection_is_used().await;
}

#[tokio::test]
async fn a_response_ends_with_its_connection_only_if_it_has_no_length() {
    for (framing_header, is_complete) in [("", true), ("transfer-encoding: chunked|", false)] {
        let mut scripted = ScriptedBackend::new().await;
        let (mut client, mut backend) = scripted
            .send_and_accept("GET / HTTP/1.1|host: a|connection: close||")
            .await;

        backend.read_until("||").await;
        backend
            .send(&format!("HTTP/1.1 200 OK|{framing_header}|2|hi|"))
            .await;
        client.read_until("hi|").await;

        drop(backend);
        // The balancer sends the final, empty chunk only if the response is complete.
        assert_eq!(
            client.read_until_closed().await.ends_with("0||"),
            is_complete,
            "{framing_header}"
        );
    }
}

#[tokio::test]
async fn a_response_that_breaks_at_once_reaches_the_client_as_far_as_it_has_arrived() {
    let mut scripted = ScriptedBackend::new().await;

    // Several rounds, because the break may also be noticed only after the head has been sent.
    for body in ["", "part"].repeat(10) {
        let (mut client, mut backend) = scripted.send_and_accept(GET).await;
        backend.read_until("||").await;
        backend
            .send(&format!("HTTP/1.1 500 Failed|content-length: 9||{body}"))
            .await;
        drop(backend);

        let response = client.read_until_closed().await;
        assert!(response.starts_with("HTTP/1.1 500 Failed|"), "{response:?}");
        assert!(response.ends_with(&format!("||{body}")), "{response:?}");
    }
}

#[tokio::test]
async fn a_request_continues_while_its_response_arrives_and_after_it() {
    let chunked = "POST / HTTP/1.1|host: a|transfer-encoding: chunked||3|one|";
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(chunked).await;

    backend
        .read_until("transfer-encoding: chunked||3|one|")
        .await;
    backend.send("HTTP/1.1 200 OK|content-length: 2||a").await;
    client.read_until("||a").await;

    client.send("3|two|").await;
    backend.read_until("3|two|").await;
    backend.send("b").await;
    client.read_until("b").await;

    client.send("5|three|0||").await;
    backend.read_until("5|three|0||").await;
}

#[tokio::test]
async fn a_client_may_send_all_of_a_large_request_before_it_reads() {
    /// More than fits in the buffers of both connections.
    const BYTES: usize = 32 << 20;
    let mut scripted = ScriptedBackend::new().await;
    let length_header = format!("content-length: {BYTES}||");
    let (mut client, mut backend) = scripted
        .send_and_accept(&format!("PUT / HTTP/1.1|host: a|{length_header}"))
        .await;

    backend.read_until("||").await;
    backend
        .send(&format!("HTTP/1.1 200 OK|{length_header}"))
        .await;
    // The backend sends a large response, of which the client reads only the head.
    let (mut from_client, mut to_client) = backend.stream.into_split();
    tokio::spawn(async move { to_client.write_all(&vec![0; BYTES]).await });
    client.read_until("||").await;

    let sent = vec![1; BYTES];
    let mut received = vec![0; BYTES];
    let upload = async {
        tokio::try_join!(
            client.stream.write_all(&sent),
            from_client.read_exact(&mut received)
        )
    };
    timeout(TIMEOUT, upload).await.unwrap().unwrap();
}

#[tokio::test]
async fn an_upload_that_an_http2_client_resets_stays_incomplete_and_ejects_no_backend() {
    let mut scripted = ScriptedBackend::new().await;
    let stream = TcpStream::connect(scripted.fixture.addr(Kind::Web))
        .await
        .unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    for has_length in [true, false] {
        let mut request = http::Request::post("http://a/").body(()).unwrap();
        request
            .headers_mut()
            .extend(has_length.then(|| (http::header::CONTENT_LENGTH, STREAMED_BODY_BYTES.into())));
        let end_of_stream = false;
        let (_response, mut body) = client.send_request(request, end_of_stream).unwrap();
        body.send_data("part".into(), end_of_stream).unwrap();

        let mut backend = RawConnection::new(scripted.accepted_connections.recv().await.unwrap());
        backend.read_until("part").await;
        body.send_reset(h2::Reason::NO_ERROR);
        assert_eq!(backend.read_until_closed().await.trim_matches('|'), "");
    }

    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].errors, 0);
}

const NO_CONTENT: &str = "HTTP/1.1 204 No Content||";

#[tokio::test]
async fn read_on_a_closing_connection_is_retried_on_a_new_one() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;

    // Ten failures would be enough to eject the backend, if they counted as errors.
    for _ in 0..10 {
        backend.read_until("||").await;
        backend.send(NO_CONTENT).await;
        assert!(client.read_until("||").await.starts_with("HTTP/1.1 204"));

        client.send(GET).await;
        // The request, or the end of the connection if the machine has stalled.
        let _ = backend.stream.read_u8().await;
        drop(backend);
        backend = scripted.accept().await;
    }

    let pool = scripted.fixture.pool(Kind::Web);
    // The first request and ten more. Repeating one on a new connection counts as no retry.
    assert_eq!(
        (
            pool.retries,
            pool.backends[0].errors,
            pool.backends[0].requests
        ),
        (0, 0, 11)
    );
}

#[tokio::test]
async fn write_on_a_closing_connection_is_not_retried() {
    let mut settings = test_settings();
    settings.thresholds.eject_after = 1;
    let mut scripted = ScriptedBackend::with_settings(settings).await;
    let (mut client, mut backend) = scripted.send_and_accept(POST).await;
    backend.read_until("||hi").await;

    // Repeat until a write arrives on a reused connection. Writes get only connections that were
    // used a moment ago, so a busy machine may need several tries.
    loop {
        backend.send(NO_CONTENT).await;
        client.read_until("||").await;
        client.send(POST).await;
        let mut first_byte = [0];
        tokio::select! {
            Ok(1) = backend.stream.read(&mut first_byte) => break,
            new_connection = scripted.accept() => backend = new_connection,
        }
        backend.read_until("||hi").await;
    }

    drop(backend);
    // Read to the end of the JSON error.
    let response = client.read_until("}").await;
    assert!(
        response.starts_with("HTTP/1.1 502") && response.contains("unknown"),
        "{response}"
    );
    assert!(scripted.accepted_connections.is_empty());
    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].ejections, 0);
}

#[tokio::test]
async fn a_write_gets_no_connection_that_has_been_idle_for_a_second() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;
    backend.read_until("||").await;
    backend.send(NO_CONTENT).await;
    client.read_until("||").await;

    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    scripted.assert_new_connection_is_used().await;
}

#[tokio::test]
async fn invalid_requests_reach_no_backend() {
    let scripted = ScriptedBackend::new().await;
    for (request, status) in [
        (
            "PUT / HTTP/1.1|host: a|transfer-encoding: gzip, chunked||0||",
            501,
        ),
        ("CONNECT a:1 HTTP/1.1|host: a:1||", 501),
    ] {
        let line = scripted
            .connect_and_send(request)
            .await
            .read_until("|")
            .await;
        assert!(
            line.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}: {line}"
        );
    }

    assert!(scripted.accepted_connections.is_empty());
}

#[tokio::test]
async fn invalid_chunk_is_a_client_error() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted
        .send_and_accept("PUT / HTTP/1.1|host: a|transfer-encoding: chunked||1|a|")
        .await;
    backend.read_until("||1|a|").await;

    // The size of a chunk must be hexadecimal.
    client.send("zz|").await;
    assert_eq!(client.read_until("|").await, "HTTP/1.1 400 Bad Request|");
    assert_eq!(backend.read_until_closed().await, "");
    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].errors, 0);
}

#[tokio::test]
async fn invalid_responses_reach_no_client() {
    let too_many_headers = format!("HTTP/1.1 204 No Content|{}|", "a: b|".repeat(101));
    for response in [
        too_many_headers.as_str(),
        "SSH-2.0|",
        "HTTP/1.1 101 Switching Protocols|connection: upgrade|upgrade: websocket||",
        "HTTP/1.1 200 OK|content-length: 1|content-length: 2||hi",
        "HTTP/1.1 200 OK|transfer-encoding: gzip, chunked||0||",
    ] {
        let mut scripted = ScriptedBackend::new().await;
        let (mut client, mut backend) = scripted.send_and_accept(GET).await;
        backend.read_until("||").await;
        backend.send(response).await;

        assert_eq!(
            client.read_until("|").await,
            "HTTP/1.1 502 Bad Gateway|",
            "{response}"
        );
        // Read to the end of the JSON error.
        let error = client.read_until("}").await;
        assert!(
            error.contains("quorate-error: invalid_response|"),
            "{error}"
        );
        assert!(error.contains(r#""outcome":"unknown""#), "{error}");
        assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].errors, 1);
    }
}

#[tokio::test]
async fn an_http2_client_gets_a_repeated_content_length_once() {
    for lengths in [
        "content-length: 2|content-length: 2",
        "content-length: 2, 2",
    ] {
        let mut scripted = ScriptedBackend::new().await;
        let client = Http2Client::connect(scripted.fixture.addr(Kind::Web)).await;
        let respond = async {
            let mut backend = scripted.accept().await;
            backend.read_until("||").await;
            backend
                .send(&format!("HTTP/1.1 200 OK|{lengths}||hi"))
                .await;
        };

        let request = get_request("http://balancer.test/");
        let (response, ()) = tokio::join!(client.send(request), respond);
        let (head, body) = response.unwrap().into_parts();
        assert_eq!(
            Vec::from_iter(head.headers.get_all("content-length")),
            ["2"]
        );
        assert_eq!(body.collect().await.unwrap().to_bytes(), "hi");
    }
}

#[tokio::test]
async fn json_in_a_query_is_forwarded_only_if_its_quotes_are_escaped() {
    let mut scripted = ScriptedBackend::new().await;
    let line = "GET /?q={%22a%22:[1,2]} HTTP/1.1|";
    let (_client, mut backend) = scripted.send_and_accept(&format!("{line}host: a||")).await;
    assert_eq!(backend.read_until("|").await, line);

    let unescaped = format!("{}host: a||", line.replace("%22", "\""));
    let mut client = scripted.connect_and_send(&unescaped).await;
    assert_eq!(client.read_until("|").await, "HTTP/1.1 400 Bad Request|");
}

#[tokio::test]
async fn a_client_that_closes_its_sending_side_cancels_its_request() {
    let mut settings = test_settings();
    // Only the client can end the request before the test gives up.
    settings.limits.response_timeout = 2 * TIMEOUT;
    let mut scripted = ScriptedBackend::with_settings(settings).await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;
    backend.read_until("||").await;

    client.stream.shutdown().await.unwrap();
    assert_eq!(backend.read_until_closed().await, "");
    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].errors, 0);
}

#[tokio::test]
async fn trailers_reach_the_client_but_not_the_backend() {
    let mut scripted = ScriptedBackend::new().await;
    let head =
        "GET / HTTP/1.1|host: a|te: trailers|trailer: x-forwarded-for|transfer-encoding: chunked||";
    let (mut client, mut backend) = scripted
        .send_and_accept(&format!("{head}1|a|0|x-forwarded-for: 10.0.0.1||"))
        .await;

    assert!(backend.read_until("||").await.contains("|te: trailers|"));
    assert_eq!(backend.read_until("||").await, "1|a|0||");

    backend
        .send("HTTP/1.1 200 OK|trailer: sum|transfer-encoding: chunked||1|b|0|sum: 1||")
        .await;
    client.read_until("||").await;
    assert_eq!(client.read_until("||").await, "1|b|0|sum: 1||");
}

#[tokio::test]
async fn an_http10_client_needs_no_host_and_gets_no_chunks() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept("GET / HTTP/1.0||").await;
    let request = backend.read_until("||").await;
    assert!(
        request.starts_with("GET / HTTP/1.1|") && request.contains("|host: 127."),
        "{request}"
    );

    backend
        .send("HTTP/1.1 200 OK|transfer-encoding: chunked||2|hi|0||")
        .await;
    assert!(client.read_until_closed().await.ends_with("||hi"));
}
