use std::time::Duration;

use futures::FutureExt;
use http::Request;
use http::request::Parts;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use proptest::prelude::*;

use super::*;
use crate::visitor::Visitor;

type Headers<'a> = &'a [(&'a str, &'a str)];

const SHARED: (&str, &str) = ("cache-control", "max-age=0, s-maxage=5");

/// A request that is ready to be looked up.
struct Client(Parts, Visitor);

impl Client {
    fn new(method: Method, target: &str, headers: Headers<'_>) -> Client {
        let mut request = Request::builder().method(method).uri(target);
        if !headers.iter().any(|(name, _)| *name == "host") {
            request = request.header("host", "shop.test");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let visitor = Visitor::new([192, 0, 2, 1].into(), false);
        Client(request.body(()).unwrap().into_parts().0, visitor)
    }

    fn get(headers: Headers<'_>) -> Client {
        Client::new(Method::GET, "/items/7?a=b", headers)
    }

    fn slot<'a>(&'a self, cache: &'a Cache) -> Slot<'a> {
        let request = &self.0;
        let visitor = &self.1;
        let asked = Asked {
            pool: 0,
            request,
            visitor,
        };
        cache.slot(asked, false).unwrap()
    }

    fn is_hit(&self, cache: &Cache) -> bool {
        self.slot(cache).get().is_some()
    }
}

fn answer(slot: Slot<'_>, status: u16, headers: Headers<'_>, body: &str) {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    let response = slot.answered(response.body(Full::<Bytes>::from(body.to_owned())).unwrap());
    let passed = response.into_body().collect().now_or_never().unwrap();
    assert_eq!(passed.unwrap().to_bytes(), body);
}

/// A cache with the page for [`Client::get`].
fn filled() -> Cache {
    let cache = Cache::default();
    answer(Client::get(&[]).slot(&cache), 200, &[SHARED], "page");
    cache
}

/// Answers the first request with these headers, and returns whether the next request gets that
/// response.
fn is_kept(first: Headers<'_>, response: Headers<'_>, next: Headers<'_>) -> bool {
    let cache = Cache::default();
    answer(Client::get(first).slot(&cache), 200, response, "page");
    Client::get(next).is_hit(&cache)
}

#[test]
fn only_what_everybody_may_see_is_kept() {
    let vary = [SHARED, ("vary", "accept-encoding, Cookie")];
    let ann = ("cookie", "user=ann");
    let bob = ("cookie", "user=bob");
    assert!(is_kept(&[], &[SHARED], &[("host", "SHOP.test")]));
    assert!(!is_kept(&[], &[SHARED], &[("host", "other.test")]));
    assert!(is_kept(&[ann], &vary, &[ann]));
    assert!(!is_kept(&[ann], &vary, &[bob]));
    assert!(!is_kept(&[ann], &vary, &[]));
    assert!(is_kept(&[], &[SHARED, ("vary", "X-Forwarded-Proto")], &[]));
    for name in ["*", "X-Forwarded-For", "x-real-ip", "cookie accept"] {
        assert!(!is_kept(&[], &[SHARED, ("vary", name)], &[]), "{name}");
    }
}

#[test]
fn requests_that_only_the_service_can_answer_reach_it() {
    for header in [
        ("authorization", "Bearer x"),
        ("cache-control", "no-store"),
        ("range", "bytes=0-1"),
        ("if-match", "\"x\""),
        ("connection", "host"),
        ("upgrade", "websocket"),
    ] {
        assert!(!is_kept(&[header], &[SHARED], &[]), "{header:?}");
        assert!(!is_kept(&[], &[SHARED], &[header]), "{header:?}");
    }
    assert!(!Client::new(Method::POST, "/items/7?a=b", &[]).is_hit(&filled()));
}

#[test]
fn what_a_reload_finds_replaces_the_page() {
    let reload = Client::get(&[("cache-control", "max-age=0")]);
    for (status, headers, expected) in [
        (200, &[SHARED][..], Some("new")),
        (404, &[], None),
        (503, &[], Some("page")),
    ] {
        let cache = filled();
        let mut slot = reload.slot(&cache);
        assert!(slot.get().is_none());
        answer(slot, status, headers, "new");
        let found = Client::get(&[]).slot(&cache).get().map(Response::into_body);
        assert_eq!(found, expected.map(Bytes::from), "{status}");
    }
}

#[test]
fn an_address_has_its_four_latest_variants() {
    let cache = Cache::default();
    let clients =
        ["de", "en", "es", "fr", "it"].map(|name| Client::get(&[("accept-language", name)]));
    let largest = "x".repeat(BODY_BYTES_MAX);
    for client in &clients {
        answer(
            client.slot(&cache),
            200,
            &[SHARED, ("vary", "accept-language")],
            &largest,
        );
    }
    assert_eq!(
        clients.map(|client| client.is_hit(&cache)),
        [false, true, true, true, true]
    );
}

#[test]
fn another_service_does_not_get_the_page() {
    let cache = filled();
    let client = Client::get(&[]);
    let mut slot = client.slot(&cache);
    slot.asked.pool += 1;
    assert!(slot.get().is_none());
}

#[test]
fn a_write_removes_the_page_unless_it_certainly_had_no_effect() {
    let survives = |end: fn(Slot<'_>)| {
        let cache = filled();
        end(Client::new(Method::PUT, "/items/7?a=b", &[]).slot(&cache));
        Client::get(&[]).is_hit(&cache)
    };
    assert!(!survives(|slot| answer(slot, 200, &[SHARED], "")));
    assert!(!survives(|slot| answer(slot, 500, &[], "")));
    assert!(!survives(|slot| slot.failed(ProxyError::Timeout)));
    assert!(!survives(|slot| drop(slot)));
    assert!(survives(|slot| answer(slot, 403, &[], "")));
    assert!(survives(|slot| slot.failed(ProxyError::Full)));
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
            let cache = filled();
            let write = Client::new(Method::POST, "/items/edit", &[]);
            answer(write.slot(&cache), 303, &[(name, link)], "");
            assert_eq!(
                Client::get(&[]).is_hit(&cache),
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
    for (last, memory, expected) in [
        (data(), 8, true),
        (data(), 7, false),
        (Err(()), 8, false),
        (trailers, 8, false),
    ] {
        let mut cache = Cache::default();
        let client = Client::get(&[]);
        cache.memory = Arc::new(Semaphore::new(memory));
        let body = StreamBody::new(futures::stream::iter([data(), last]));
        let response = Response::builder()
            .header(SHARED.0, SHARED.1)
            .body(body)
            .unwrap();
        let mut body = client.slot(&cache).answered(response).into_body();
        while body.frame().await.is_some() {}
        assert_eq!(client.is_hit(&cache), expected);
        assert_eq!(cache.memory.available_permits(), memory);
    }
}

#[tokio::test(start_paused = true)]
async fn pages_grow_old() {
    let cache = Cache::default();
    let client = Client::get(&[]);
    answer(client.slot(&cache), 200, &[SHARED, ("age", "2")], "page");
    tokio::time::advance(Duration::from_millis(2900)).await;
    assert_eq!(client.slot(&cache).get().unwrap().headers()["age"], "4");
    tokio::time::advance(Duration::from_millis(100)).await;
    assert!(!client.is_hit(&cache));
    answer(
        client.slot(&cache),
        200,
        &[("cache-control", "s-maxage=31536000")],
        "page",
    );
    tokio::time::advance(rules::LIFETIME_MAX).await;
    assert!(!client.is_hit(&cache));
}

proptest! {
    /// Steps 0 to 2 begin or end one of three reads, and step 3 is a write.
    #[test]
    fn no_page_is_older_than_the_last_write(steps in prop::collection::vec(0..4_usize, 0..40)) {
        let cache = Cache::default();
        let reader = Client::get(&[]);
        let writer = Client::new(Method::PUT, "/items/7?a=b", &[]);
        let mut reads = [None, None, None];
        let mut stored = 0;
        let mut expected = None;
        for step in steps {
            match reads.get_mut(step).map(Option::take) {
                Some(None) => reads[step] = Some((reader.slot(&cache), stored)),
                Some(Some((slot, read))) => {
                    answer(slot, 200, &[("cache-control", "s-maxage=60")], &format!("{read}"));
                    expected = expected.or((read == stored).then(|| Bytes::from(format!("{read}"))));
                }
                None => {
                    answer(writer.slot(&cache), 204, &[], "");
                    stored += 1;
                    expected = None;
                }
            }
            prop_assert_eq!(&reader.slot(&cache).get().map(Response::into_body), &expected);
        }
    }
}
