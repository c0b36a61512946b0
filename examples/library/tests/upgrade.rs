//! The library opens what earlier builds have stored, and continues to lend.
//! tests/fixtures/README.md describes the data.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::path::Path;

use chrono::{DateTime, Utc};
use kv_process::child::{Program, Running, Signal};
use quorate_harness::fixtures::{demo, first_difference, read_json_lines, unpack_for_each_build};
use quorate_harness::{DEADLINE, Wait, programs};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A library that was started by `scripts/example library`.
struct Library {
    url: String,
    http: reqwest::Client,
    script: Running,
    // The last field, because fields are dropped in order.
    dir: TempDir,
}

impl Library {
    /// Starts the library, and waits until all its services answer.
    async fn open(dir: TempDir, port: u16) -> Library {
        // Builds `quorate` in the directory of the library's binary, if necessary.
        let quorate = programs::build_sibling(Path::new(env!("CARGO_BIN_EXE_library")), "quorate");
        let binaries = quorate.parent().unwrap().display().to_string();
        let data = dir.path().to_str().unwrap();
        let program = Program {
            binary: Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/example"),
            arguments: [
                "library",
                "--data-dir",
                data,
                "--base-port",
                &port.to_string(),
            ]
            .map(str::to_owned)
            .into(),
            environment: vec![("EXAMPLE_BINARIES".to_owned(), binaries)],
            ..Program::default()
        };

        let log = dir.path().join("script.log");
        let http = reqwest::Client::builder().no_proxy().timeout(DEADLINE);
        let mut library = Library {
            url: format!("http://127.0.0.1:{}", port + 1),
            http: http.build().unwrap(),
            script: program.start(File::create(&log).unwrap()).unwrap(),
            dir,
        };

        let wait = Wait::new("the library answers", DEADLINE);
        for path in ["/users", "/books", "/loans/overdue"] {
            while !matches!(library.send("GET", path, Value::Null).await, Ok((200, _))) {
                assert_eq!(
                    library.script.ended().unwrap(),
                    None,
                    "the library has ended"
                );
                wait.pause(format!("{path} is not there")).await.unwrap();
            }
        }
        library
    }

    /// Stops the library, and waits until all its processes have ended.
    async fn close(mut self) {
        self.script.signal(Signal::TERM).unwrap();
        let exit_status = tokio::time::timeout(DEADLINE, self.script.wait()).await;
        assert!(exit_status.unwrap().unwrap().success());
    }

    /// The status of a response and its JSON.
    async fn send(&self, method: &str, path: &str, body: Value) -> reqwest::Result<(u16, Value)> {
        let url = format!("{}{path}", self.url);
        let request = self.http.request(method.parse().unwrap(), url);
        let response = request.json(&body).send().await?;
        let status = response.status().as_u16();
        Ok((status, response.json().await.unwrap_or_default()))
    }

    /// The JSON of a response, which must have this status.
    async fn send_expecting(&self, status: u16, method: &str, path: &str, body: Value) -> Value {
        let (actual_status, response) = self.send(method, path, body).await.unwrap();
        assert_eq!(actual_status, status, "{method} {path}: {response}");
        response
    }

    async fn get(&self, path: &str) -> Value {
        self.send_expecting(200, "GET", path, Value::Null).await
    }

    /// The ID of the user or book that has this text in a field.
    async fn find_id(&self, kind: &str, field: &str, text: &str) -> String {
        let all = self.get(&format!("/{kind}s")).await;
        let found = all
            .as_array()
            .unwrap()
            .iter()
            .find(|entry| entry[field] == text);
        found.unwrap()[format!("{kind}_id")]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Asks to borrow a book, and returns the response, which must have this status.
    async fn borrow_expecting(&self, status: u16, user: &str, book: &str) -> Value {
        let request = json!({"user_id": user, "book_id": book});
        self.send_expecting(status, "POST", "/loans", request).await
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = fs::read_dir(self.dir.path().join("cluster/logs"));
            // Skip a directory or an entry that cannot be read.
            let logs = logs
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path());
            for log in logs.chain([self.dir.path().join("script.log")]) {
                let text = fs::read_to_string(&log).unwrap_or_default();
                eprintln!("--- {} ---\n{text}", log.display());
            }
        }
    }
}

/// Checks that a recorded loan is listed as overdue if and only if it is past its due date. That
/// depends on the day of the test, so the list cannot be compared with a recording.
async fn check_overdue_loans(library: &Library, recordings: &[Value]) {
    let lists = recordings
        .iter()
        .filter(|line| line["get"].as_str().unwrap().starts_with("/loans/"));
    let loans = lists.flat_map(|line| line["answer"].as_array().unwrap());

    // The service reads its clock at some time between `before` and `after`.
    let before = Utc::now();
    let overdue = library.get("/loans/overdue").await;
    let after = Utc::now();

    for loan in loans {
        let due_at: DateTime<Utc> = loan["due_at"].as_str().unwrap().parse().unwrap();
        let mut overdue_loans = overdue.as_array().unwrap().iter();
        let is_listed_as_overdue = overdue_loans
            .any(|listed| listed["loan_id"] == loan["loan_id"] && listed["overdue"] == true);
        if is_listed_as_overdue {
            assert!(due_at <= after, "{loan} is not overdue")
        } else {
            assert!(due_at > before, "{loan} is overdue")
        }
    }
}

/// Old loans count for the rules, and can be renewed and returned.
async fn check_lending_continues(library: &Library) {
    // In the old data, this user has the maximum of five books, including the only copy of Beowulf.
    let reader = library.find_id("user", "name", "Reader 1").await;
    let lent_book = library.find_id("book", "title", "Beowulf").await;
    let newcomer = json!({"name": "Reader 4"});
    let newcomer = library
        .send_expecting(201, "POST", "/users", newcomer)
        .await;
    let newcomer = newcomer["user_id"].as_str().unwrap();
    let new_book = json!({"title": "Edda", "author": "Anonymous", "copies": 1});
    let new_book = library
        .send_expecting(201, "POST", "/books", new_book)
        .await;
    let new_book = new_book["book_id"].as_str().unwrap();

    let error = library
        .borrow_expecting(409, newcomer, &lent_book)
        .await
        .to_string();
    assert!(error.contains("all copies are taken"), "{error}");
    let error = library
        .borrow_expecting(409, &reader, new_book)
        .await
        .to_string();
    assert!(error.contains("return one first"), "{error}");

    let renewal = format!("/loans/{reader}/{lent_book}/renewal");
    let renewed = library
        .send_expecting(200, "PUT", &renewal, Value::Null)
        .await;
    assert_eq!(renewed["renewed"], true);

    // Returning the old loan frees the copy, and lets the reader borrow again.
    let loan = format!("/loans/{reader}/{lent_book}");
    library
        .send_expecting(204, "DELETE", &loan, Value::Null)
        .await;
    assert_eq!(
        library.get(&format!("/books/{lent_book}")).await["available"],
        1
    );

    library.borrow_expecting(201, newcomer, &lent_book).await;
    library.borrow_expecting(201, &reader, new_book).await;
    let loans = library.get(&format!("/loans/{reader}")).await;
    assert_eq!(loans.as_array().unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn library_opens_data_of_earlier_releases() {
    for dir in unpack_for_each_build("library") {
        // Each recording has the path of a request ("get") and that build's response ("answer").
        let recordings = read_json_lines(&dir.path().join("answers.jsonl"));
        // The data contains the ports that it was created with, so wait until those are free.
        let (port, _port_lock) = demo::base_port(dir.path()).await;
        let library = Library::open(dir, port).await;

        for line in &recordings {
            let path = line["get"].as_str().unwrap();
            let response = library.get(path).await;
            // `first_difference` ignores fields that have been added since the recording.
            assert_eq!(first_difference(&line["answer"], &response), None, "{path}");
        }

        check_overdue_loans(&library, &recordings).await;
        check_lending_continues(&library).await;
        library.close().await;
    }
}
