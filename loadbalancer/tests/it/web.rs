//! What the balancer does for web services besides forwarding: static files, redirects, and
//! protection against failures.

use std::fs;

use http::{Request, Response};
use loadbalancer::{Kind, Redirect};

use crate::support::*;

#[tokio::test]
async fn files_are_served_below_their_path() {
    let dir = tempfile::tempdir().unwrap();
    let public = dir.path().join("public");
    fs::create_dir(&public).unwrap();
    fs::write(dir.path().join("secret"), "secret").unwrap();
    fs::write(public.join("index.html"), "<h1>Hello</h1>").unwrap();
    fs::create_dir(public.join("more")).unwrap();
    fs::write(public.join("a b.txt"), "text").unwrap();
    fs::write(public.join(".hidden"), "hidden").unwrap();
    fs::create_dir(public.join(".well-known")).unwrap();
    fs::write(public.join(".well-known/known"), "known").unwrap();
    let backend = TestBackend::echo("app").await;
    let mut config = config();
    let web = config.web.as_mut().unwrap();
    web.files = vec![format!("/assets={}", public.display()).parse().unwrap()];
    let rig = Rig::start(config).await;
    rig.names.set("apps", [backend.addr]);
    rig.until_usable(Kind::Web, 1).await;

    for (path, status, text) in [
        ("/assets/", 200, "<h1>Hello</h1>"),
        ("/assets/a%20b.txt", 200, "text"),
        ("/assets/none", 404, "there is no such file"),
        ("/assets/../secret", 200, "app:"),
        ("/assets/%2e%2e/secret", 200, "app:"),
        ("/assets/..%2fsecret", 400, "the path is ambiguous"),
        ("/other/../assets/a%20b.txt", 200, "text"),
        ("/assets/.hidden", 404, "there is no such file"),
        ("/assets/.well-known/known", 200, "known"),
        ("/assetsabc", 200, "app:"),
        ("/", 200, "app:"),
    ] {
        let (response, found) = rig.http1(Kind::Web, get(path)).await;
        assert_eq!(response.status(), status, "{path}: {found}");
        assert!(found.contains(text), "{path}: {found}");
    }
    for (path, location) in [("/assets", "/assets/"), ("/assets/more", "/assets/more/")] {
        let (response, _) = rig.http1(Kind::Web, get(path)).await;
        assert_eq!(response.headers()["location"], location);
    }
    let (file, _) = rig.http1(Kind::Web, get("/assets/a%20b.txt")).await;
    assert_eq!(file.headers()["content-type"], "text/plain");
    let mut again = get("/assets/a%20b.txt");
    let modified = file.headers()["last-modified"].clone();
    again.headers_mut().insert("if-modified-since", modified);
    assert_eq!(rig.http1(Kind::Web, again).await.0.status(), 304);
    // To continue a download, if the file is still the same.
    let modified = file.headers()["last-modified"].to_str().unwrap();
    let other = "Thu, 01 Jan 1970 00:00:00 GMT";
    for (known, expected) in [(modified, (206, "xt")), (other, (200, "text"))] {
        let mut rest = get("/assets/a%20b.txt");
        rest.headers_mut()
            .insert("range", "bytes=2-".parse().unwrap());
        rest.headers_mut()
            .insert("if-range", known.parse().unwrap());
        let (response, text) = rig.http1(Kind::Web, rest).await;
        assert_eq!((response.status().as_u16(), &*text), expected);
    }
    let upload = Request::put("/assets/a.txt")
        .header("host", "a")
        .body(full("new"))
        .unwrap();
    assert_eq!(rig.http1(Kind::Web, upload).await.0.status(), 405);
}

#[tokio::test]
async fn a_page_for_everybody_is_rendered_once() {
    let backend = TestBackend::start(async |request| {
        let shared = [("cache-control", "s-maxage=600"), ("vary", "cookie")];
        let mut response = Response::new(full(request.uri().to_string()));
        for (name, value) in shared {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    })
    .await;
    let rig = Rig::apps(&[&backend]).await;
    for (path, cookie, is_hit) in [
        ("/", None, false),
        ("/", None, true),
        ("/?page=2", None, false),
        ("/", Some("user=ann"), false),
        ("/", Some("user=ann"), true),
    ] {
        let mut request = get(path);
        if let Some(cookie) = cookie {
            request
                .headers_mut()
                .insert("cookie", cookie.parse().unwrap());
        }
        let before = backend.count();
        let (response, text) = rig.http1(Kind::Web, request).await;
        assert_eq!(text, path);
        assert_eq!(
            response.headers().contains_key("age"),
            is_hit,
            "{path} {cookie:?}"
        );
        assert_eq!(
            backend.count() - before,
            usize::from(!is_hit),
            "{path} {cookie:?}"
        );
    }
    let pool = rig.pool(Kind::Web);
    assert_eq!((pool.requests, pool.cached), (5, 2));
}

/// Search engines expect their queries there.
#[tokio::test]
async fn a_get_can_have_a_body() {
    let backend = TestBackend::echo("app").await;
    let rig = Rig::apps(&[&backend]).await;
    let request = Request::get("/search")
        .header("host", "a")
        .header("transfer-encoding", "chunked")
        .body(full("query"))
        .unwrap();
    assert_eq!(rig.http1(Kind::Web, request).await.1, "app:query");
}

#[tokio::test]
async fn http_is_redirected_to_https() {
    let mut config = config();
    let listen = format!("127.0.0.1:{}", kv_process::ports::reserve(1).unwrap())
        .parse()
        .unwrap();
    config.redirect = Some(Redirect {
        listen,
        https_port: 8443,
    });
    let _rig = Rig::start(config).await;
    let (response, _) = http1(listen, get("/cart?a=b")).await;
    assert_eq!(response.status(), 308);
    assert_eq!(
        response.headers()["location"],
        "https://balancer.test:8443/cart?a=b"
    );
}

#[tokio::test]
async fn a_path_is_not_called_unknown_before_the_routes_have_been_read() {
    let mut config = config();
    let web = config.web.as_mut().unwrap();
    web.has_routes = true;
    web.seeds = Vec::new();
    let store = kv_client::Config::new([format!("http://{}", unused_addresses()[0])]);
    config.store = Some(kv_client::Client::new(store).unwrap());
    let (response, text) = Rig::start(config)
        .await
        .http1(Kind::Web, get("/orders/7"))
        .await;
    assert_eq!(response.status(), 503, "{text}");
}
