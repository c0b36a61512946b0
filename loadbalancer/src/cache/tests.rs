//! Tests of the page cache. A slot is one request's handle for reading, storing or invalidating a
//! page.

use std::time::Duration;

use futures::FutureExt;
use http::Request;
use http::request::Parts;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use proptest::prelude::*;

use super::*;
use crate::request::client_info::ClientInfo;

type Headers<'a> = &'a [(&'a str, &'a str)];

const CACHEABLE_HEADER: (&str, &str) = ("cache-control", "max-age=0, s-maxage=5");

/// A request that is ready to be looked up.
struct TestRequest {
    parts: Parts,
    client_info: ClientInfo,
}

impl TestRequest {
    fn new(method: Method, target: &str, headers: Headers<'_>) -> TestRequest {
        let mut request = Request::builder().method(method).uri(target);
        if !headers.iter().any(|(name, _)| *name == "host") {
            request = request.header("host", "shop.test");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let is_secure = false;
        let client_info = ClientInfo::new([192, 0, 2, 1].into(), is_secure);
        let (parts, ()) = request.body(()).unwrap().into_parts();
        TestRequest { parts, client_info }
    }

    fn get(headers: Headers<'_>) -> TestRequest {
        TestRequest::new(Method::GET, "/items/7?a=b", headers)
    }

    fn slot<'a>(&'a self, cache: &'a Cache) -> CacheSlot<'a> {
        let request = &self.parts;
        let client_info = &self.client_info;
        let lookup = CacheLookup {
            pool_id: 0,
            request,
            client_info,
        };
        let has_body = false;
        cache.slot(lookup, has_body).unwrap()
    }

    fn is_hit(&self, cache: &Cache) -> bool {
        self.slot(cache).get().is_some()
    }
}

/// Passes a backend's response through the slot, and checks that its body is unchanged.
fn respond(slot: CacheSlot<'_>, status: u16, headers: Headers<'_>, body: &str) {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }

    let response =
        slot.handle_response(response.body(Full::<Bytes>::from(body.to_owned())).unwrap());
    let forwarded = response.into_body().collect().now_or_never().unwrap();
    assert_eq!(forwarded.unwrap().to_bytes(), body);
}

/// A cache with the page for [`TestRequest::get`].
fn filled_cache() -> Cache {
    let cache = Cache::default();
    respond(
        TestRequest::get(&[]).slot(&cache),
        200,
        &[CACHEABLE_HEADER],
        "page",
    );
    cache
}

/// Passes a request and its response through an empty cache, and returns whether the next request
/// gets that response.
fn is_cached(first_request: Headers<'_>, response: Headers<'_>, next_request: Headers<'_>) -> bool {
    let cache = Cache::default();
    respond(
        TestRequest::get(first_request).slot(&cache),
        200,
        response,
        "page",
    );
    TestRequest::get(next_request).is_hit(&cache)
}

#[test]
fn cached_page_is_served_only_for_matching_host_and_vary_headers() {
    let vary = [CACHEABLE_HEADER, ("vary", "accept-encoding, Cookie")];
    let ann = ("cookie", "user=ann");
    let bob = ("cookie", "user=bob");

    assert!(is_cached(
        &[],
        &[CACHEABLE_HEADER],
        &[("host", "SHOP.test")]
    ));
    assert!(!is_cached(
        &[],
        &[CACHEABLE_HEADER],
        &[("host", "other.test")]
    ));
    assert!(is_cached(&[ann], &vary, &[ann]));
    assert!(!is_cached(&[ann], &vary, &[bob]));
    assert!(!is_cached(&[ann], &vary, &[]));

    assert!(is_cached(
        &[],
        &[CACHEABLE_HEADER, ("vary", "X-Forwarded-Proto")],
        &[]
    ));
    for name in ["*", "X-Forwarded-For", "x-real-ip", "cookie accept"] {
        assert!(
            !is_cached(&[], &[CACHEABLE_HEADER, ("vary", name)], &[]),
            "{name}"
        );
    }
}

#[test]
fn requests_with_bypass_headers_skip_the_cache() {
    for header in [
        ("authorization", "Bearer x"),
        ("cache-control", "no-store"),
        ("range", "bytes=0-1"),
        ("if-match", "\"x\""),
        ("connection", "host"),
        ("upgrade", "websocket"),
    ] {
        assert!(
            !is_cached(&[header], &[CACHEABLE_HEADER], &[]),
            "{header:?}"
        );
        assert!(
            !is_cached(&[], &[CACHEABLE_HEADER], &[header]),
            "{header:?}"
        );
    }

    assert!(!TestRequest::new(Method::POST, "/items/7?a=b", &[]).is_hit(&filled_cache()));
}

#[test]
fn reload_replaces_or_removes_the_page_unless_it_fails() {
    let reload = TestRequest::get(&[("cache-control", "max-age=0")]);
    for (status, headers, expected) in [
        (200, &[CACHEABLE_HEADER][..], Some("new")),
        (404, &[], None),
        (503, &[], Some("page")),
    ] {
        let cache = filled_cache();
        let mut slot = reload.slot(&cache);
        assert!(slot.get().is_none());

        respond(slot, status, headers, "new");
        let found = TestRequest::get(&[])
            .slot(&cache)
            .get()
            .map(Response::into_body);
        assert_eq!(found, expected.map(Bytes::from), "{status}");
    }
}

#[test]
fn an_address_has_its_four_latest_variants() {
    let cache = Cache::default();
    let requests =
        ["de", "en", "es", "fr", "it"].map(|name| TestRequest::get(&[("accept-language", name)]));
    let largest = "x".repeat(BODY_BYTES_MAX);

    for request in &requests {
        respond(
            request.slot(&cache),
            200,
            &[CACHEABLE_HEADER, ("vary", "accept-language")],
            &largest,
        );
    }

    assert_eq!(
        requests.map(|request| request.is_hit(&cache)),
        [false, true, true, true, true]
    );
}

#[test]
fn another_service_does_not_get_the_page() {
    let cache = filled_cache();
    let request = TestRequest::get(&[]);
    let mut slot = request.slot(&cache);
    slot.lookup.pool_id += 1;
    assert!(slot.get().is_none());
}

#[test]
fn a_write_removes_the_page_unless_it_certainly_had_no_effect() {
    let page_survives = |finish_write: fn(CacheSlot<'_>)| {
        let cache = filled_cache();
        finish_write(TestRequest::new(Method::PUT, "/items/7?a=b", &[]).slot(&cache));
        TestRequest::get(&[]).is_hit(&cache)
    };

    assert!(!page_survives(|slot| respond(
        slot,
        200,
        &[CACHEABLE_HEADER],
        ""
    )));
    assert!(!page_survives(|slot| respond(slot, 500, &[], "")));
    assert!(!page_survives(|slot| slot.handle_error(ProxyError::Timeout)));
    assert!(!page_survives(|slot| drop(slot)));
    assert!(page_survives(|slot| respond(slot, 403, &[], "")));
    // `Full` means that all backends were at their limit, so the write was never sent.
    assert!(page_survives(|slot| slot.handle_error(ProxyError::Full)));
}

#[test]
fn a_write_removes_the_pages_that_its_response_names() {
    for (link, is_removed) in [
        ("/items/7?a=b#top", true),
        ("7?a=b", true),
        ("../items/7?a=b", true),
        ("https://Shop.test/items/7?a=b", true),
        ("//shop.test/items/7?a=b", true),
        ("https://other.test/items/7?a=b", false),
        ("/items/7", false),
        ("mailto:ann@shop.test", false),
    ] {
        for name in ["location", "content-location"] {
            let cache = filled_cache();
            let write = TestRequest::new(Method::POST, "/items/edit", &[]);
            respond(write.slot(&cache), 303, &[(name, link)], "");
            assert_eq!(
                TestRequest::get(&[]).is_hit(&cache),
                !is_removed,
                "{name}: {link}"
            );
        }
    }
}

#[tokio::test]
async fn a_body_is_kept_only_whole_and_within_the_memory_for_recordings() {
    let data = || Ok(Frame::data(Bytes::from("part")));
    let trailers = Ok(Frame::trailers(http::HeaderMap::new()));
    // The whole body has two frames of four bytes.
    for (last_frame, memory_bytes, expected) in [
        (data(), 8, true),
        (data(), 7, false),
        (Err(()), 8, false),
        (trailers, 8, false),
    ] {
        let mut cache = Cache::default();
        let request = TestRequest::get(&[]);
        // Each permit is one byte for bodies that are still arriving.
        cache.recording_memory = Arc::new(Semaphore::new(memory_bytes));
        let body = StreamBody::new(futures::stream::iter([data(), last_frame]));
        let (name, value) = CACHEABLE_HEADER;
        let response = Response::builder().header(name, value).body(body).unwrap();

        let mut body = request.slot(&cache).handle_response(response).into_body();
        while body.frame().await.is_some() {}

        assert_eq!(request.is_hit(&cache), expected);
        assert_eq!(cache.recording_memory.available_permits(), memory_bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn pages_age_and_expire() {
    let cache = Cache::default();
    let request = TestRequest::get(&[]);
    respond(
        request.slot(&cache),
        200,
        &[CACHEABLE_HEADER, ("age", "2")],
        "page",
    );

    // The page arrives at an age of 2 s, and expires at 5 s.
    tokio::time::advance(Duration::from_millis(2900)).await;
    assert_eq!(request.slot(&cache).get().unwrap().headers()["age"], "4");
    tokio::time::advance(Duration::from_millis(100)).await;
    assert!(!request.is_hit(&cache));

    // A page that allows a year still expires after the maximum lifetime.
    respond(
        request.slot(&cache),
        200,
        &[("cache-control", "s-maxage=31536000")],
        "page",
    );
    tokio::time::advance(rules::LIFETIME_MAX).await;
    assert!(!request.is_hit(&cache));
}

proptest! {
    /// Steps 0 to 2 begin or end one of three reads, and step 3 is a write.
    #[test]
    fn no_page_is_older_than_the_last_write(steps in prop::collection::vec(0..4_usize, 0..40)) {
        let cache = Cache::default();
        let reader = TestRequest::get(&[]);
        let writer = TestRequest::new(Method::PUT, "/items/7?a=b", &[]);
        let mut reads = [None, None, None];
        let mut current_version = 0;
        let mut expected = None;

        for step in steps {
            match reads.get_mut(step).map(Option::take) {
                // A read begins, and sees the current version.
                Some(None) => reads[step] = Some((reader.slot(&cache), current_version)),
                // A read ends. Its response is cached only if there was no write in between.
                Some(Some((slot, version))) => {
                    respond(slot, 200, &[("cache-control", "s-maxage=60")], &format!("{version}"));
                    if expected.is_none() && version == current_version {
                        expected = Some(Bytes::from(version.to_string()));
                    }
                }
                // A write removes the page.
                None => {
                    respond(writer.slot(&cache), 204, &[], "");
                    current_version += 1;
                    expected = None;
                }
            }
            prop_assert_eq!(&reader.slot(&cache).get().map(Response::into_body), &expected);
        }
    }
}
