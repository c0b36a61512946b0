//! Corrections, removals, renewals, repeated requests, and the login.

use std::process::Command;

use chrono::{DateTime, TimeDelta, Utc};
use futures::future::join_all;
use quorate_harness::Execute;
use serde_json::{Value, json};

use crate::Library;

/// How many reads a removal waits for in each round of a race with a loan.
const HEAD_STARTS: [usize; 8] = [0, 2, 4, 7, 10, 14, 20, 30];

impl Library {
    async fn status(&self, method: &str, path: &str) -> u16 {
        self.send(method, path, Value::Null).await.0
    }

    async fn add_user(&self) -> String {
        self.add("/users", json!({"name": "Ada"})).await
    }

    async fn set_copies(&self, book: &str, copies: u32) -> u16 {
        let (path, body) = (format!("/books/{book}"), json!({"copies": copies}));
        self.send("PATCH", &path, body).await.0
    }

    async fn return_book(&self, user: &str, book: &str) {
        let path = format!("/loans/{user}/{book}");
        assert_eq!(self.status("DELETE", &path).await, 204);
    }

    /// Runs `library login STATE`, and returns what it prints.
    pub(crate) fn switch_login(&self, state: &str) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_library"));
        command.args(["login", state, "--store", &self.store_url]);
        command.run().assert_success().trim().to_owned()
    }
}

async fn check_repeated_additions(library: &Library) {
    let book = json!({"title": "Emma", "author": "Jane Austen", "copies": 1});
    for (path, body, field) in [
        ("/books", book, "title"),
        ("/users", json!({"name": "Ada"}), "name"),
    ] {
        let add = async |key: &str, body: &Value| {
            let request = library.request("POST", path).header("idempotency-key", key);
            Library::response_to(request.json(body)).await
        };
        let key = "0123456789abcdef";
        let (first, second) = tokio::join!(add(key, &body), add(key, &body));
        assert_eq!((first.0, &first), (201, &second));

        let mut other = body.clone();
        other[field] = json!("Other");
        assert_eq!(add(key, &other).await.0, 409);
        for invalid_key in ["overdue", "0123456789abcdef/1", &"a".repeat(65)] {
            assert_eq!(add(invalid_key, &other).await.0, 422, "{invalid_key}");
        }
        let (_, all) = library.send("GET", path, Value::Null).await;
        assert_eq!(all, json!([first.1]));
    }
}

/// Equal requests share the only copy, also with a request that died after its reservation.
async fn check_repeated_loans_and_renewals(library: &Library) {
    let (user, book) = (library.add_user().await, library.add_book("Kim").await);
    let request = json!({"user_id": user, "book_id": book});
    let borrow = || library.send("POST", "/loans", request.clone());
    let loans = join_all((0..4).map(|_| borrow())).await;
    assert!(
        loans.iter().all(|loan| loan.0 == 201 && *loan == loans[0]),
        "{loans:?}"
    );

    let path = format!("/loans/{user}/{book}/renewal");
    let renewals = join_all((0..4).map(|_| library.send("PUT", &path, Value::Null))).await;
    let due_at = |loan: &Value| {
        loan["due_at"]
            .as_str()
            .unwrap()
            .parse::<DateTime<Utc>>()
            .unwrap()
    };
    for (status, loan) in renewals {
        assert_eq!((status, &loan["renewed"]), (200, &json!(true)));
        assert_eq!(due_at(&loan) - due_at(&loans[0].1), TimeDelta::days(14));
    }

    library.return_book(&user, &book).await;
    assert_eq!(library.status("PUT", &path).await, 404);
    assert_ne!(borrow().await.1["loan_id"], loans[0].1["loan_id"]);
    library.return_book(&user, &book).await;

    let newcomer = library.add_user().await;
    assert_eq!(
        library
            .reserve(&book, &format!("{newcomer}-{book}-0"))
            .await,
        204
    );
    assert_eq!(library.borrow_status(&newcomer, &book).await, 201);
}

async fn check_invisible_characters(library: &Library) {
    let text = "Em\u{200B}ma";
    let old_book = json!({"title": text, "author": "Austin", "copies": 1}).to_string();
    library
        .store
        .keys()
        .put("library/books/old", old_book)
        .await
        .unwrap();
    let user = format!("/users/{}", library.add_user().await);

    for (method, path, body, field) in [
        ("POST", "/users", json!({"name": text}), "name"),
        ("PATCH", &user, json!({"name": text}), "name"),
        (
            "POST",
            "/books",
            json!({"title": text, "author": "A", "copies": 1}),
            "title",
        ),
        ("PATCH", "/books/old", json!({"author": text}), "author"),
    ] {
        let (status, problem) = library.send(method, path, body).await;
        assert_eq!(
            (status, &problem["field"]),
            (422, &json!(field)),
            "{method} {path}"
        );
    }

    let (_, book) = library
        .send("PATCH", "/books/old", json!({"author": "Austen"}))
        .await;
    assert_eq!(
        (&book["title"], &book["author"]),
        (&json!(text), &json!("Austen"))
    );
    library.send("PATCH", &user, json!({"name": "Eve"})).await;
    assert_eq!(
        library.send("GET", &user, Value::Null).await.1["name"],
        "Eve"
    );
}

async fn check_lent_copies_stay(library: &Library) {
    let (ada, bob) = (library.add_user().await, library.add_user().await);
    let book = library.add_book("Nana").await;
    assert_eq!(library.set_copies(&book, 2).await, 200);
    for user in [&ada, &bob] {
        assert_eq!(library.borrow_status(user, &book).await, 201);
    }
    assert_eq!(library.set_copies(&book, 1).await, 409);
    assert_eq!(library.set_copies(&book, 101).await, 422);

    // Bob has the copy with the number 2, which is then the only one.
    library.return_book(&ada, &book).await;
    assert_eq!(library.set_copies(&book, 1).await, 200);
    assert_eq!(library.borrow_status(&ada, &book).await, 409);

    let paths = [format!("/books/{book}"), format!("/users/{bob}")];
    for path in &paths {
        assert_eq!(library.status("DELETE", path).await, 409);
    }
    library.return_book(&bob, &book).await;
    for path in &paths {
        for (method, status) in [("DELETE", 204), ("DELETE", 204), ("GET", 404)] {
            assert_eq!(
                library.status(method, path).await,
                status,
                "{method} {path}"
            );
        }
    }
    assert_eq!(library.set_copies(&book, 1).await, 404);
}

/// Of a loan and a removal, exactly one succeeds. A loan has more steps, so the removal waits for
/// more and more reads, in order to meet each of them.
async fn check_removals_race_with_loans(library: &Library) {
    for read_count in HEAD_STARTS {
        for kind in ["users", "books"] {
            let (user, book) = (library.add_user().await, library.add_book("Erewhon").await);
            let path = format!("/{kind}/{}", if kind == "users" { &user } else { &book });
            let remove = async {
                for _ in 0..read_count {
                    library.store.keys().get("any").await.unwrap();
                }
                library.status("DELETE", &path).await
            };

            let outcome = tokio::join!(library.borrow_status(&user, &book), remove);
            assert!(
                matches!(outcome, (201, 409) | (404, 204)),
                "{kind}: {outcome:?}"
            );
            let taken = library
                .store
                .keys()
                .list(format!("library/copies/{book}/"))
                .await;
            assert_eq!(taken.unwrap().len(), usize::from(outcome.0 == 201));
        }
    }
}

pub(crate) async fn check_login(library: &Library) {
    let (user, book) = (library.add_user().await, library.add_book("Walden").await);
    let old_password = library.switch_login("on");
    let password = library.switch_login("on");
    let send_as = async |password: &str, method: &str, path: &str, body: &Value| {
        Library::response_to(
            library
                .request(method, path)
                .bearer_auth(password)
                .json(body),
        )
        .await
    };

    for (method, path, body, status) in [
        ("POST", "/users".to_owned(), json!({"name": "Eve"}), 201),
        (
            "POST",
            "/books".to_owned(),
            json!({"title": "A", "author": "B", "copies": 1}),
            201,
        ),
        (
            "PATCH",
            format!("/users/{user}"),
            json!({"name": "Ida"}),
            200,
        ),
        ("PATCH", format!("/books/{book}"), json!({"copies": 2}), 200),
        (
            "POST",
            "/loans".to_owned(),
            json!({"user_id": user, "book_id": book}),
            201,
        ),
        (
            "PUT",
            format!("/loans/{user}/{book}/renewal"),
            Value::Null,
            200,
        ),
        ("DELETE", format!("/loans/{user}/{book}"), Value::Null, 204),
        ("DELETE", format!("/users/{user}"), Value::Null, 204),
        ("DELETE", format!("/books/{book}"), Value::Null, 204),
    ] {
        assert_eq!(
            library.send(method, &path, body.clone()).await.0,
            401,
            "{method} {path}"
        );
        for (password, status) in [(&old_password, 401), (&password, status)] {
            assert_eq!(
                send_as(password, method, &path, &body).await.0,
                status,
                "{method} {path}"
            );
        }
    }

    let internal = format!("/books/{book}/loans/invented/reserved");
    assert_eq!(
        send_as(&password, "PUT", &internal, &Value::Null).await.0,
        403
    );
    assert_eq!(library.status("GET", "/books").await, 200);
    assert_eq!(library.status("GET", "/books/no/such/path").await, 404);
    for (password, may_change) in [(&old_password, false), (&password, true)] {
        let (_, login) = send_as(password, "GET", "/login", &Value::Null).await;
        assert_eq!(login, json!({"required": true, "may_change": may_change}));
    }

    library.switch_login("off");
    library.add_user().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn librarians_correct_and_remove() {
    let loan_days = 14;
    let library = Library::open(&["users", "books", "loans"], loan_days).await;
    check_repeated_additions(&library).await;
    check_repeated_loans_and_renewals(&library).await;
    check_invisible_characters(&library).await;
    check_lent_copies_stay(&library).await;
    check_removals_race_with_loans(&library).await;
    check_login(&library).await;
}
