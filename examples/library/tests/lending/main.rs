//! The library as one program, and as three services behind the balancer: both do the same. The
//! steps of the README lead from one to the other.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use kv_client::{Client, Config, Documents};
use kv_process::child::{Program, Running};
use quorate_harness::{DEADLINE, Execute, eventually, programs};
use serde_json::{Value, json};

mod changes;
mod page;

/// The TTL of the lease with which the service for books reserves a copy.
const RESERVATION_TTL_S: i64 = 600;

struct Library {
    url: String,
    http: reqwest::Client,
    store: Client,
    store_url: String,
    _demo: Running,
    _dir: tempfile::TempDir,
}

impl Library {
    /// Starts a store, a balancer, and one process of `library` for each subcommand in `parts`.
    async fn open(parts: &[&str], loan_days: u32) -> Library {
        let library = Path::new(env!("CARGO_BIN_EXE_library"));
        let quorate = programs::build_sibling(library, "quorate");
        // The demo uses ports up to 61 above the first. Its balancer serves the key-value API on
        // the first, and HTTP on the second.
        let port = kv_process::ports::reserve(64).unwrap();
        let url = format!("http://127.0.0.1:{}", port + 1);

        // Instead of its sample web apps, the demo runs the programs of `--run`, and serves the
        // static files of `--web-files`. With `--ephemeral`, it keeps no data.
        let flags = ["demo", "--no-web-apps", "--ephemeral", "--nodes=1"];
        let mut arguments = flags.map(str::to_owned).to_vec();
        arguments.push(format!("--base-port={port}"));
        arguments.push(format!(
            "--web-files=/={}/public",
            env!("CARGO_MANIFEST_DIR")
        ));
        for part in parts {
            let days_flag = if ["all", "loans"].contains(part) {
                format!("--days {loan_days}")
            } else {
                String::new()
            };
            let store_flag = format!("--store http://127.0.0.1:{port}");
            arguments.push(format!(
                "--run={part}={} {part} {days_flag} {store_flag}",
                library.display()
            ));
        }

        let program = Program {
            binary: quorate,
            arguments,
            environment: vec![("BALANCER".to_owned(), url.clone())],
            ..Program::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let log = File::create(dir.path().join("log")).unwrap();
        let library = Library {
            url,
            http: reqwest::Client::builder()
                .no_proxy()
                .timeout(DEADLINE)
                .build()
                .unwrap(),
            store: Client::new(Config::new([format!("127.0.0.1:{port}")])).unwrap(),
            store_url: format!("http://127.0.0.1:{port}"),
            _demo: program.start(log).unwrap(),
            _dir: dir,
        };

        for path in ["/users", "/books", "/loans/overdue"] {
            eventually(path, || async {
                let (status, _) = library.send("GET", path, Value::Null).await;
                if status == 200 {
                    Ok(())
                } else {
                    Err(format!("status {status}"))
                }
            })
            .await;
        }
        library
    }

    /// Sends a request, and returns the status and JSON of the response, or status 0 if none came.
    async fn send(&self, method: &str, path: &str, body: Value) -> (u16, Value) {
        Library::response_to(self.request(method, path).json(&body)).await
    }

    fn request(&self, method: &str, path: &str) -> reqwest::RequestBuilder {
        let url = format!("{}{path}", self.url);
        self.http.request(method.parse().unwrap(), url)
    }

    async fn response_to(request: reqwest::RequestBuilder) -> (u16, Value) {
        match request.send().await {
            Ok(response) => (
                response.status().as_u16(),
                response.json().await.unwrap_or_default(),
            ),
            Err(_) => (0, Value::Null),
        }
    }

    /// Adds a user or a book, and returns its ID.
    async fn add(&self, path: &str, body: Value) -> String {
        let (status, added) = self.send("POST", path, body).await;
        assert_eq!(status, 201, "{added}");
        let id = added.get("user_id").or(added.get("book_id"));
        id.unwrap().as_str().unwrap().to_owned()
    }

    async fn available_copies(&self, book: &str) -> Value {
        let (_, mut book) = self
            .send("GET", &format!("/books/{book}"), Value::Null)
            .await;
        book["available"].take()
    }

    async fn leases(&self) -> BTreeSet<i64> {
        let all = self.store.lease_leases().await.unwrap().leases;
        all.iter().map(|lease| lease.id).collect()
    }

    /// Reserves a copy as the service for loans does, with the password. Returns the HTTP status.
    async fn reserve(&self, book: &str, loan: &str) -> u16 {
        let secrets: Documents<String> = Documents::new(&self.store, "library/secrets/");
        let password = secrets.get("password").await.unwrap().unwrap().value;

        let request = self
            .http
            .put(format!("{}/books/{book}/loans/{loan}/reserved", self.url));
        request
            .bearer_auth(password)
            .send()
            .await
            .unwrap()
            .status()
            .as_u16()
    }

    async fn add_book(&self, title: &str) -> String {
        self.add(
            "/books",
            json!({"title": title, "author": "Somebody", "copies": 1}),
        )
        .await
    }

    /// Returns the status of the response and its error message, which is empty on success.
    async fn borrow(&self, user: &str, book: &str) -> (u16, String) {
        let request = json!({"user_id": user, "book_id": book});
        let (status, response) = self.send("POST", "/loans", request).await;
        (
            status,
            response["error"].as_str().unwrap_or_default().to_owned(),
        )
    }

    /// Like `borrow`, but returns only the status.
    async fn borrow_status(&self, user: &str, book: &str) -> u16 {
        let (status, _) = self.borrow(user, book).await;
        status
    }
}

/// Several users want the only copy of a book. One gets it, until the lease of the reservation
/// ends.
async fn check_concurrent_reservations(library: &Library, book: &str) {
    let before = library.leases().await;
    let reservations =
        (0..8).map(|loan: u32| async move { library.reserve(book, &loan.to_string()).await });
    let mut responses = futures::future::join_all(reservations).await;
    responses.sort_unstable();
    assert_eq!(responses, [204, 409, 409, 409, 409, 409, 409, 409]);
    assert_eq!(library.available_copies(book).await, 0);

    let after = library.leases().await;
    let new_leases: Vec<i64> = after.difference(&before).copied().collect();
    assert_eq!(
        new_leases.len(),
        1,
        "the others leave nothing behind: {new_leases:?}"
    );
    library.store.lease_revoke(new_leases[0]).await.unwrap();
    assert_eq!(library.available_copies(book).await, 1);
}

/// Stores three loans as interrupted requests would leave them: "a" after its reservation, "b" with
/// a reservation that has since ended, and "c" while its book is being returned. The service must
/// finish all three. `unreserved` is the ID of a book without a reservation.
async fn check_interrupted_loans_are_finished(library: &Library, unreserved: &str) {
    let eve = library.add("/users", json!({"name": "Eve"})).await;
    let reserved = library.add_book("Kim").await;
    let returned = library.add_book("Nana").await;
    assert_eq!(library.reserve(&reserved, "a").await, 204);
    assert_eq!(library.reserve(&returned, "c").await, 204);

    let loan = |id: &str, book: &str, stage: &str| json!({"loan_id": id, "user_id": eve, "book_id": book, "due_at": "2100-01-01T00:00:00Z", "stage": stage});
    let unfinished = json!([
        loan("a", &reserved, "reserved"),
        loan("b", unreserved, "reserved"),
        loan("c", &returned, "returned"),
    ]);
    let leases = library.leases().await;
    let loans: Documents<Value> = Documents::new(&library.store, "library/loans/");
    loans.create(&eve, unfinished).await.unwrap();

    let mut finished = json!([loan("a", &reserved, "lent")]);
    finished[0]["renewed"] = json!(false);
    eventually("the loans are finished", || async {
        let stored = loans.get(&eve).await.unwrap().unwrap().value;
        if stored == finished {
            Ok(())
        } else {
            Err(stored.to_string())
        }
    })
    .await;
    assert_eq!(library.available_copies(&returned).await, 1);

    // The copy is still taken after all reservations have ended. The leases with which services
    // register at the balancer are much shorter.
    let with_keys = false;
    for lease in leases {
        let response = library.store.lease_time_to_live(lease, with_keys).await;
        if response.unwrap().granted_ttl == RESERVATION_TTL_S {
            library.store.lease_revoke(lease).await.unwrap();
        }
    }
    assert_eq!(library.available_copies(&reserved).await, 0);
}

/// The books become unreachable between the two steps of a loan. That is not reported as a failure,
/// because the loan is finished later.
async fn check_unfinished_loan_is_not_reported_as_failed(library: &Library) {
    let ida = library.add("/users", json!({"name": "Ida"})).await;
    let book = library.add_book("Erewhon").await;
    assert_eq!(library.reserve(&book, "d").await, 204);

    // Make the balancer route `/books` to a service that has no instances.
    let documents: Documents<Value> = Documents::new(&library.store, "");
    let service_without_instances = json!({"path": "/books"});
    documents
        .create("services/other", service_without_instances)
        .await
        .unwrap();
    eventually("the books are unreachable", || async {
        let (status, _) = library.send("GET", "/books", Value::Null).await;
        if status != 200 {
            Ok(())
        } else {
            Err(format!("status {status}"))
        }
    })
    .await;

    let unfinished = json!([{"loan_id": "d", "user_id": ida, "book_id": book, "due_at": "2100-01-01T00:00:00Z", "stage": "reserved"}]);
    let key = format!("library/loans/{ida}");
    documents.create(&key, unfinished).await.unwrap();
    let (status, error) = library.borrow(&ida, &book).await;
    assert!(status == 504 && error.contains("finished later"), "{error}");

    let changes = vec![documents.remove("services/other")];
    library.store.change_if(vec![], changes).await.unwrap();
    eventually("the loan is finished", || async {
        let stored = documents.get(&key).await.unwrap().unwrap().value;
        if stored[0]["stage"] == "lent" {
            Ok(())
        } else {
            Err(stored.to_string())
        }
    })
    .await;
}

/// Visitors can neither take a copy without a loan, nor free one that is lent.
async fn check_copy_routes_need_the_password(library: &Library, loan: &Value, free_book: &str) {
    let id = loan["loan_id"].as_str().unwrap();
    let lent_book = loan["book_id"].as_str().unwrap();

    for path in [
        format!("/books/{free_book}/loans/invented/reserved"),
        format!("/books/{free_book}/loans/invented/lent"),
        format!("/books/{lent_book}/loans/{id}/returned"),
    ] {
        let (status, _) = library.send("PUT", &path, Value::Null).await;
        assert_eq!(status, 403, "{path}");
    }

    assert_eq!(library.available_copies(free_book).await, 1);
    assert_eq!(library.available_copies(lent_book).await, 0);
}

async fn check_lending_rules(library: &Library) {
    let ada = library.add("/users", json!({"name": "Ada"})).await;
    let bob = library.add("/users", json!({"name": "Bob"})).await;
    let mut books = Vec::new();
    for title in [
        "Emma",
        "Ulysses",
        "Dracula",
        "Walden",
        "Middlemarch",
        "Moby-Dick",
    ] {
        books.push(library.add_book(title).await);
    }

    // Borrowing a book twice makes only one loan.
    assert_eq!(library.borrow_status(&ada, &books[0]).await, 201);
    assert_eq!(
        library.borrow_status(&ada, &books[0]).await,
        201,
        "again is the same loan"
    );
    assert_eq!(library.available_copies(&books[0]).await, 0);

    // A taken copy, an unknown user or book, and an empty ID are all refused.
    let (status, error) = library.borrow(&bob, &books[0]).await;
    assert!(
        status == 409 && error.contains("all copies are taken"),
        "{error}"
    );
    for (user, book) in [("nobody", &*books[1]), (&ada, "nothing")] {
        assert_eq!(library.borrow_status(user, book).await, 404);
    }

    assert_eq!(library.borrow_status("", &books[1]).await, 422);

    // Ada has one book, and asks for five more concurrently. The limit of five allows only four.
    let requests = books[1..].iter().map(|book| library.borrow(&ada, book));
    let responses = futures::future::join_all(requests).await;
    let lent_count = responses
        .iter()
        .filter(|(status, _)| *status == 201)
        .count();
    assert_eq!(lent_count, 4, "{responses:?}");
    let (_, loans) = library
        .send("GET", &format!("/loans/{ada}"), Value::Null)
        .await;
    assert_eq!(loans.as_array().unwrap().len(), 5);

    // The loan period is 0 days here, so every loan is overdue at once.
    let (_, overdue) = library.send("GET", "/loans/overdue", Value::Null).await;
    assert_eq!(overdue, loans);
    assert_eq!(loans[0]["overdue"], true);

    // The copy that she did not get is not left reserved.
    let rejected_index = responses
        .iter()
        .position(|(status, _)| *status == 409)
        .unwrap();
    let rejected_book = &books[1 + rejected_index];
    assert_eq!(library.available_copies(rejected_book).await, 1);
    check_copy_routes_need_the_password(library, &loans[0], rejected_book).await;

    // A book can be returned only once, and is then available to others.
    let loan = format!("/loans/{ada}/{}", books[0]);
    assert_eq!(library.send("DELETE", &loan, Value::Null).await.0, 204);
    assert_eq!(library.send("DELETE", &loan, Value::Null).await.0, 404);
    assert_eq!(library.borrow_status(&bob, &books[0]).await, 201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_program_lends_books() {
    let loan_days = 0;
    let library = Library::open(&["all"], loan_days).await;
    check_lending_rules(&library).await;
    changes::check_login(&library).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_services_lend_books() {
    let loan_days = 0;
    let library = Library::open(&["users", "books", "loans"], loan_days).await;
    check_lending_rules(&library).await;
    let book = library.add_book("Persuasion").await;
    check_concurrent_reservations(&library, &book).await;
    check_interrupted_loans_are_finished(&library, &book).await;
    check_unfinished_loan_is_not_reported_as_failed(&library).await;
}

/// A list has the first 1,000 books, but a search covers all of them, and so does the count of the
/// copies that are taken.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_finds_books_beyond_the_list() {
    let loan_days = 14;
    let library = Library::open(&["all"], loan_days).await;
    let documents: Documents<Value> = Documents::new(&library.store, "library/");
    let numbers: Vec<u32> = (0..1050).collect();
    for batch in numbers.chunks(50) {
        let puts = batch.iter().flat_map(|number| {
            let book = json!({"title": format!("Volume {number:04}"), "author": "Émile Zola", "copies": 3});
            let holder = json!({"loan_id": "any", "is_lent": true});
            [
                documents.put(&format!("books/{number:04}"), &book).unwrap(),
                documents.put(&format!("copies/{number:04}/1"), &holder).unwrap(),
            ]
        });
        library
            .store
            .change_if(vec![], puts.collect())
            .await
            .unwrap();
    }

    let find = async |query: &str| {
        library
            .send("GET", &format!("/books{query}"), Value::Null)
            .await
    };
    for (query, count) in [
        ("", 1000),
        ("?q=", 1000),
        ("?q=zola", 1000),
        ("?q=austen", 0),
    ] {
        let (_, found) = find(query).await;
        assert_eq!(found.as_array().unwrap().len(), count, "{query}");
    }

    let last = json!({"book_id": "1049", "title": "Volume 1049", "author": "Émile Zola", "copies": 3, "available": 2});
    assert_eq!(find("?q=emile+1049").await, (200, json!([last])));

    // A request may have only one search, of up to 401 characters.
    for query in ["?q=a&q=b".to_owned(), format!("?q={}", "a".repeat(402))] {
        let (status, problem) = find(&query).await;
        assert_eq!((status, &problem["field"]), (422, &json!("q")), "{problem}");
    }
}

/// Shell commands that check the result of the README's steps, using the variables that those set.
const README_RESULT_CHECKS: &str = r#"
test "$(curl -fs "$library/books/$book" | jq .available)" = 1
test "$(curl -fs "$library/loans/$user" | jq -r '.[].book_id')" = "$book"
curl -fs --cacert certs/client-ca.pem https://localhost:8443/ | cmp - examples/library/public/index.html
until grep -q 'GET /books' access.log; do sleep 0.1; done
"#;

/// Runs the commands of the README as they are, up to the first one that needs container images.
/// They use fixed ports, so they get a network of their own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_steps_of_the_readme_work() {
    let unshare_flags = ["--net", "--map-root-user"];
    let probe = "ip link set lo up && command -v curl && command -v jq";
    let probe_output = Command::new("unshare")
        .args(unshare_flags)
        .args(["bash", "-c", probe])
        .output();
    let need = quorate_needs::Need {
        what: "network namespaces, ip, curl and jq",
        how_to_get: "install the Debian packages iproute2, curl and jq, and run as root or allow user namespaces",
    };
    if !need.is_met(probe_output.is_ok_and(|output| output.status.success())) {
        return;
    }

    let (_, steps) = include_str!("../../README.md")
        .split_once("\n## 1.")
        .unwrap();
    let (steps, _) = steps.split_once("\n## 4.").unwrap();
    // Every second part between the fences is a code block.
    let blocks = steps.split("```").skip(1).step_by(2);
    let commands: String = blocks
        .map(|block| block.strip_prefix("sh").unwrap())
        .collect();

    // This folder looks like the project after a build.
    let dir = tempfile::tempdir().unwrap();
    let quorate = programs::build_sibling(Path::new(env!("CARGO_BIN_EXE_library")), "quorate");
    let binaries = quorate.parent().unwrap();
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    fs::create_dir(dir.path().join("target")).unwrap();
    symlink(binaries, dir.path().join("target/debug")).unwrap();
    symlink(examples, dir.path().join("examples")).unwrap();

    let folder = dir.path().display();
    // With `set -m`, programs in the background keep their standard input, and exit when the test
    // closes it. The function `cargo` skips the README's build step, because the binaries exist.
    let preamble = format!("set -meuo pipefail; ip link set lo up; cd {folder}; cargo() {{ :; }}");
    let program = Program {
        binary: "unshare".into(),
        arguments: [
            &unshare_flags[..],
            &[
                "bash",
                "-xc",
                &format!("{preamble}\n{commands}{README_RESULT_CHECKS}"),
            ],
        ]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect(),
        environment: vec![("no_proxy".to_owned(), "*".to_owned())],
        ..Program::default()
    };

    let log = dir.path().join("log");
    let mut shell = program.start(File::create(&log).unwrap()).unwrap();
    let exit_status = tokio::time::timeout(DEADLINE, shell.wait()).await;
    assert!(
        matches!(&exit_status, Ok(Ok(status)) if status.success()),
        "{exit_status:?}:\n{}",
        fs::read_to_string(log).unwrap()
    );
}

#[test]
fn an_invalid_number_of_threads_is_an_error_and_not_a_panic() {
    Command::new(env!("CARGO_BIN_EXE_library"))
        .arg("samples")
        .env("TOKIO_WORKER_THREADS", "many")
        .run()
        .assert_failure(1, "TOKIO_WORKER_THREADS must be a whole number");
}
