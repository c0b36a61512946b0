//! The REST API at `/v1/kv/…`.
//!
//! `TestServer::start` writes one key, so the first write of each test has revision 3.
//! `TestServer::request` takes the method, path, headers and body.

use bytes::Bytes;
use futures::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde_json::{Value, json};

use crate::api_server::harness::{MAX_REQUEST_BYTES, TestServer};

#[tokio::test]
async fn arbitrary_keys_and_values_round_trip() {
    let server = TestServer::start().await;
    let value: Vec<u8> = (0..=255).collect();
    for path in [
        "/v1/kv/a",
        "/v1/kv/app/config/x",
        "/v1/kv//leading",
        "/v1/kv/%00%ff%2f%25",
        "/v1/kv/ä%20b+c",
    ] {
        let put = server.request("PUT", path, &[], value.clone()).await;
        assert_eq!(put.status, 200, "{path}: {put:?}");
        let revision = put.json()["revision"].as_i64().unwrap().to_string();
        assert_eq!(put.header("quorate-revision"), revision);

        let get = server.get(path).await;
        assert_eq!((get.status, &get.body), (200, &value), "{path}");
        assert_eq!(get.header("content-type"), "application/octet-stream");
        assert_eq!(get.header("x-content-type-options"), "nosniff");
        assert_eq!(
            (
                get.header("quorate-revision"),
                get.header("quorate-mod-revision")
            ),
            (&*revision, &*revision)
        );
        assert_eq!(
            (
                get.header("quorate-create-revision"),
                get.header("quorate-version")
            ),
            (&*revision, "1")
        );
        assert_eq!(get.header("etag"), format!("\"{revision}\""));
    }

    // Percent-encoded paths name the same key.
    assert_eq!(server.get("/v1/kv/app%2Fconfig%2Fx").await.status, 200);
    // A listing returns a key that is not UTF-8, here `%00%ff%2f%25`, in base64.
    let list = server.get("/v1/kv/?prefix=%00&keys_only").await.json();
    assert_eq!(list["items"][0]["key_base64"], "AP8vJQ==");
    server.stop().await;
}

#[tokio::test]
async fn get_supports_revisions_consistency_and_etags() {
    let server = TestServer::start().await;
    for value in ["one", "two"] {
        server.request("PUT", "/v1/kv/k", &[], value).await;
    }

    // `rev` selects an old value, while the header still has the current revision of the store.
    assert_eq!(server.get("/v1/kv/k?rev=3").await.text(), "one");
    assert_eq!(
        server
            .get("/v1/kv/k?rev=3")
            .await
            .header("quorate-revision"),
        "4"
    );

    assert_eq!(
        server.get("/v1/kv/k?consistency=serializable").await.text(),
        "two"
    );
    let header = [("quorate-consistency", "serializable")];
    assert_eq!(
        server.request("GET", "/v1/kv/k", &header, "").await.text(),
        "two"
    );

    let head = server.request("HEAD", "/v1/kv/k", &[], "").await;
    assert_eq!(
        (head.status, head.body.len(), head.header("content-length")),
        (200, 0, "3")
    );
    assert_eq!(head.header("etag"), "\"4\"");
    assert_eq!(
        server
            .request("HEAD", "/v1/kv/nothing", &[], "")
            .await
            .status,
        404
    );

    // The ETag is the key's mod revision.
    let not_modified = server
        .request("GET", "/v1/kv/k", &[("if-none-match", "\"4\"")], "")
        .await;
    assert_eq!(
        (
            not_modified.status,
            not_modified.body.len(),
            not_modified.header("etag")
        ),
        (304, 0, "\"4\"")
    );
    assert_eq!(
        server
            .request("GET", "/v1/kv/k", &[("if-none-match", "\"3\"")], "")
            .await
            .status,
        200
    );

    let missing = server.get("/v1/kv/nothing").await;
    let expected = json!({"error": "key_not_found", "message": "there is no such key", "outcome": "not executed"});
    assert_eq!(
        (
            missing.status,
            missing.json(),
            missing.header("quorate-revision")
        ),
        (404, expected, "4")
    );

    // Future and compacted revisions cannot be read.
    assert_eq!(
        server.get("/v1/kv/k?rev=5").await.status_and_error(),
        (400, "future_revision".to_owned())
    );
    let compact = kv_proto::etcdserverpb::CompactionRequest {
        revision: 4,
        physical: false,
    };
    server.kv().compact(compact).await.unwrap();
    assert_eq!(
        server.get("/v1/kv/k?rev=3").await.status_and_error(),
        (410, "compacted".to_owned())
    );
    server.stop().await;
}

#[tokio::test]
async fn writes_honor_etag_preconditions() {
    let server = TestServer::start().await;
    // The ETag of a key is its mod revision. `If-Match: *` requires that the key exists.
    let path = "/v1/kv/k";
    let if_absent = [("if-none-match", "*")];

    assert_eq!(
        server
            .request("PUT", path, &[("if-match", "*")], "0")
            .await
            .status,
        412
    );

    let created = server.request("PUT", path, &if_absent, "1").await;
    assert_eq!((created.status, created.header("etag")), (201, "\"3\""));
    let duplicate = server.request("PUT", path, &if_absent, "2").await;
    assert_eq!(
        duplicate.status_and_error(),
        (412, "precondition_failed".to_owned())
    );
    assert_eq!(
        (duplicate.header("etag"), &duplicate.json()["mod_revision"]),
        ("\"3\"", &json!(3))
    );
    assert_eq!(duplicate.json()["outcome"], "not executed");

    let changed = server
        .request("PUT", path, &[("if-match", "\"3\"")], "2")
        .await;
    assert_eq!((changed.status, changed.header("etag")), (200, "\"4\""));
    assert_eq!(
        server
            .request("PUT", path, &[("if-match", "\"3\"")], "3")
            .await
            .status,
        412
    );

    assert_eq!(
        server
            .request("DELETE", path, &[("if-match", "\"3\"")], "")
            .await
            .status,
        412
    );
    assert_eq!(server.get(path).await.text(), "2");
    let deleted = server
        .request("DELETE", path, &[("if-match", "\"4\"")], "")
        .await;
    assert_eq!(
        (deleted.status, deleted.json()),
        (200, json!({"revision": 5, "deleted": 1}))
    );

    let missing = server
        .request("DELETE", path, &[("if-match", "*")], "")
        .await;
    assert_eq!(
        (missing.status, &missing.json()["mod_revision"]),
        (412, &Value::Null)
    );
    server.stop().await;
}

#[tokio::test]
async fn writes_return_the_previous_state() {
    let server = TestServer::start().await;
    let first = server
        .request("PUT", "/v1/kv/k?prev", &[], "1")
        .await
        .json();
    assert_eq!(first, json!({"revision": 3, "prev": null}));

    let second = server
        .request("PUT", "/v1/kv/k?prev", &[], "2")
        .await
        .json();
    let prev =
        json!({"key": "k", "value": "1", "create_revision": 3, "mod_revision": 3, "version": 1});
    assert_eq!(second, json!({"revision": 4, "prev": prev}));

    let deleted = server
        .request("DELETE", "/v1/kv/k?prev=true", &[], "")
        .await
        .json();
    assert_eq!(
        (&deleted["deleted"], &deleted["prev"]["value"]),
        (&json!(1), &json!("2"))
    );
    assert_eq!(
        server
            .request("DELETE", "/v1/kv/k", &[], "")
            .await
            .status_and_error(),
        (404, "key_not_found".to_owned())
    );
    server.stop().await;
}

/// Follows the cursors of a listing, and returns the keys of all pages. Writes a new key with the
/// prefix `app/` between any two pages.
async fn list_all_pages_while_writing(server: &TestServer, first_path: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut path = first_path.to_owned();
    loop {
        let page = server.get(&path).await;
        assert_eq!(page.status, 200, "{page:?}");
        let page = page.json();
        let items = page["items"].as_array().unwrap();
        keys.extend(
            items
                .iter()
                .map(|item| item["key"].as_str().unwrap().to_owned()),
        );

        match page["cursor"].as_str() {
            None => {
                assert_eq!(
                    (&page["more"], &page["remaining"]),
                    (&json!(false), &json!(0))
                );
                return keys;
            }
            Some(cursor) => {
                assert_eq!(page["more"], true);
                // Writes between two pages do not appear in the listing.
                // The new key sorts after all others, so a later page would otherwise include it.
                let new_key_path = format!("/v1/kv/app/{:03}", 500 + keys.len());
                server.request("PUT", &new_key_path, &[], "later").await;
                path = format!("/v1/kv/?limit=7&cursor={cursor}");
            }
        }
    }
}

#[tokio::test]
async fn listings_show_one_revision() {
    let server = TestServer::start().await;
    let names: Vec<String> = (0..150).map(|number| format!("app/{number:03}")).collect();
    for name in &names {
        server
            .request("PUT", &format!("/v1/kv/{name}"), &[], "v")
            .await;
    }
    server.request("PUT", "/v1/kv/apple", &[], "v").await;

    let first_page = server.get("/v1/kv/?prefix=app/&limit=7").await.json();
    assert_eq!(
        (&first_page["items"][0]["value"], &first_page["remaining"]),
        (&json!("v"), &json!(143))
    );
    assert_eq!(
        list_all_pages_while_writing(&server, "/v1/kv/?prefix=app/&limit=7").await,
        names
    );

    // This page needs more than one read of the store. Revision 153 is that of `apple`.
    let large_page = server
        .get("/v1/kv/?prefix=app/&limit=140&rev=153")
        .await
        .json();
    assert_eq!(
        (
            large_page["items"].as_array().unwrap().len(),
            &large_page["revision"]
        ),
        (140, &json!(153))
    );

    let everything = server.get("/v1/kv?limit=1000&keys_only").await.json();
    let items = everything["items"].as_array().unwrap();
    // 152 keys existed before the paged listing added more.
    assert!(items.len() > 152 && items.iter().all(|item| item.get("value").is_none()));
    assert_eq!(
        server.get("/v1/kv/?prefix=nothing").await.json()["items"],
        json!([])
    );

    let cursor = first_page["cursor"].as_str().unwrap();
    // The cursor reads at revision 153, which this compaction removes.
    let compact = kv_proto::etcdserverpb::CompactionRequest {
        revision: 155,
        physical: false,
    };
    server.kv().compact(compact).await.unwrap();
    let compacted = server.get(&format!("/v1/kv/?cursor={cursor}")).await;
    assert_eq!(compacted.status_and_error(), (410, "compacted".to_owned()));
    server.stop().await;
}

#[tokio::test]
async fn a_page_of_large_values_ends_early() {
    let server = TestServer::start().await;
    for number in 0..70 {
        server
            .request(
                "PUT",
                &format!("/v1/kv/large/{number:02}"),
                &[],
                vec![b'x'; 100 << 10],
            )
            .await;
    }

    // A page ends soon after its keys and values exceed 4 MiB.
    let page = server.get("/v1/kv/?prefix=large/").await;
    let bytes = page.body.len();
    let page = page.json();
    assert_eq!(
        (page["items"].as_array().unwrap().len(), &page["remaining"]),
        (42, &json!(28))
    );
    assert!(bytes < 5 << 20, "{bytes}");

    let next = server
        .get(&format!(
            "/v1/kv/?cursor={}",
            page["cursor"].as_str().unwrap()
        ))
        .await
        .json();
    assert_eq!(
        (next["items"].as_array().unwrap().len(), &next["more"]),
        (28, &json!(false))
    );
    server.stop().await;
}

#[tokio::test]
async fn bad_input_gets_a_clear_error() {
    let server = TestServer::start().await;
    for (method, path, status, error) in [
        ("PUT", "/v1/kv/", 400, "empty_key"),
        ("DELETE", "/v1/kv/", 400, "empty_key"),
        ("PUT", "/v1/kv", 400, "empty_key"),
        // The percent escapes are incomplete.
        ("GET", "/v1/kv/a%", 400, "bad_key"),
        ("GET", "/v1/kv/a%4", 400, "bad_key"),
        // A parameter is invalid, unknown, repeated, or does not apply to the request.
        ("GET", "/v1/kv/a?rev=x", 400, "bad_query"),
        ("GET", "/v1/kv/a?rev=0", 400, "bad_query"),
        ("GET", "/v1/kv/a?revision=3", 400, "bad_query"),
        ("GET", "/v1/kv/a?prefix=b", 400, "bad_query"),
        ("GET", "/v1/kv/a?consistency=quorum", 400, "bad_query"),
        ("PUT", "/v1/kv/a?rev=3", 400, "bad_query"),
        ("GET", "/v1/kv/?limit=0", 400, "bad_query"),
        ("GET", "/v1/kv/?limit=1&limit=2", 400, "bad_query"),
        ("GET", "/v1/kv/?cursor=x", 400, "bad_cursor"),
        ("POST", "/v1/kv/a", 405, "method_not_allowed"),
        ("PATCH", "/v1/kv/a", 405, "method_not_allowed"),
        ("POST", "/v1/kv/", 405, "method_not_allowed"),
    ] {
        let response = server.request(method, path, &[], "").await;
        assert_eq!(
            response.status_and_error(),
            (status, error.to_owned()),
            "{method} {path}"
        );
        assert_eq!(response.json()["outcome"], "not executed");
    }

    assert_eq!(
        server
            .request("POST", "/v1/kv/a", &[], "")
            .await
            .header("allow"),
        "GET, HEAD, PUT, DELETE"
    );
    assert_eq!(
        server
            .request("POST", "/v1/kv/", &[], "")
            .await
            .header("allow"),
        "GET, HEAD"
    );

    let empty = server.request("PUT", "/v1/kv/", &[], "").await.json();
    assert_eq!(empty["message"], "etcdserver: key is not provided");
    // An ETag needs quotes, and a write accepts only `*` in `If-None-Match`.
    for condition in [("if-match", "3"), ("if-none-match", "\"3\"")] {
        let response = server.request("PUT", "/v1/kv/a", &[condition], "").await;
        assert_eq!(
            response.status_and_error(),
            (400, "bad_precondition".to_owned()),
            "{condition:?}"
        );
    }

    let header = [("quorate-consistency", "none")];
    let (status, _) = server
        .request("GET", "/v1/kv/a", &header, "")
        .await
        .status_and_error();
    assert_eq!(status, 400);
    assert_eq!(
        server.get("/v1/kv/a").await.header("quorate-revision"),
        "2",
        "nothing was written"
    );
    server.stop().await;
}

#[tokio::test]
async fn bodies_are_bounded() {
    let server = TestServer::start().await;
    // The key's one byte also counts towards the limit.
    assert_eq!(
        server
            .request("PUT", "/v1/kv/k", &[], vec![7; MAX_REQUEST_BYTES - 1])
            .await
            .status,
        200
    );

    let too_large = (413, "request_too_large".to_owned());
    assert_eq!(
        server
            .request("PUT", "/v1/kv/k", &[], vec![7; MAX_REQUEST_BYTES])
            .await
            .status_and_error(),
        too_large
    );

    // Without a Content-Length, the server only notices the size while it reads the body.
    let chunks =
        (0..20).map(|_| Ok::<_, std::io::Error>(Frame::data(Bytes::from(vec![7; 100 << 10]))));
    let chunked_body = reqwest::Body::wrap(StreamBody::new(stream::iter(chunks)));
    let response = server
        .http
        .put(server.url("/v1/kv/k"))
        .body(chunked_body)
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), 413);
    assert_eq!(
        server.get("/v1/kv/k").await.body.len(),
        MAX_REQUEST_BYTES - 1
    );
    server.stop().await;
}
