//! The library opens what earlier builds have stored, and continues to lend.
//! tests/fixtures/README.md describes the data.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::path::Path;

use chrono::{DateTime, Utc};
use kv_process::child::{Program, Running, Signal};
use quorate_harness::fixtures::{demo, difference, recorded, unpacked};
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
        let quorate = programs::beside(Path::new(env!("CARGO_BIN_EXE_library")), "quorate");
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
        let ended = tokio::time::timeout(DEADLINE, self.script.wait()).await;
        assert!(ended.unwrap().unwrap().success());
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
    async fn expect(&self, status: u16, method: &str, path: &str, body: Value) -> Value {
        let (found, answer) = self.send(method, path, body).await.unwrap();
        assert_eq!(found, status, "{method} {path}: {answer}");
        answer
    }

    async fn get(&self, path: &str) -> Value {
        self.expect(200, "GET", path, Value::Null).await
    }

    /// The ID of the user or book that has this text in a field.
    async fn id(&self, kind: &str, field: &str, text: &str) -> String {
        let all = self.get(&format!("/{kind}s")).await;
        let found = all
            .as_array()
            .unwrap()
            .iter()
            .find(|one| one[field] == text);
        found.unwrap()[format!("{kind}_id")]
            .as_str()
            .unwrap()
            .to_owned()
    }

    async fn borrow(&self, status: u16, user: &str, book: &str) -> Value {
        let wish = json!({"user_id": user, "book_id": book});
        self.expect(status, "POST", "/loans", wish).await
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = fs::read_dir(self.dir.path().join("cluster/logs"));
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

/// Which loans are overdue depends on the day of the test.
async fn knows_what_is_overdue(library: &Library, answers: &[Value]) {
    let of_loans = |line: &&Value| line["get"].as_str().unwrap().starts_with("/loans/");
    let lists = answers.iter().filter(of_loans);
    let loans = lists.flat_map(|line| line["answer"].as_array().unwrap());
    let before = Utc::now();
    let overdue = library.get("/loans/overdue").await;
    let after = Utc::now();
    for loan in loans {
        let due_at: DateTime<Utc> = loan["due_at"].as_str().unwrap().parse().unwrap();
        let mut listed = overdue.as_array().unwrap().iter();
        if listed.any(|listed| listed["loan_id"] == loan["loan_id"] && listed["overdue"] == true) {
            assert!(due_at <= after, "{loan} is not overdue")
        } else {
            assert!(due_at > before, "{loan} is overdue")
        }
    }
}

/// Old loans count for the rules, and can be returned.
async fn continues_to_lend(library: &Library) {
    let reader = library.id("user", "name", "Reader 1").await;
    let only = library.id("book", "title", "Beowulf").await;
    let newcomer = json!({"name": "Reader 4"});
    let newcomer = library.expect(201, "POST", "/users", newcomer).await;
    let newcomer = newcomer["user_id"].as_str().unwrap();
    let new = json!({"title": "Edda", "author": "Anonymous", "copies": 1});
    let new = library.expect(201, "POST", "/books", new).await;
    let new = new["book_id"].as_str().unwrap();

    let refused = library.borrow(409, newcomer, &only).await.to_string();
    assert!(refused.contains("all copies are taken"), "{refused}");
    let refused = library.borrow(409, &reader, new).await.to_string();
    assert!(refused.contains("return one first"), "{refused}");

    let loan = format!("/loans/{reader}/{only}");
    library.expect(204, "DELETE", &loan, Value::Null).await;
    assert_eq!(library.get(&format!("/books/{only}")).await["available"], 1);
    library.borrow(201, newcomer, &only).await;
    library.borrow(201, &reader, new).await;
    let loans = library.get(&format!("/loans/{reader}")).await;
    assert_eq!(loans.as_array().unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_earlier_builds_are_taken_over() {
    for dir in unpacked("library") {
        let answers = recorded(&dir.path().join("answers.jsonl"));
        let (port, _turn) = demo::base_port(dir.path()).await;
        let library = Library::open(dir, port).await;
        for line in &answers {
            let path = line["get"].as_str().unwrap();
            let answer = library.get(path).await;
            assert_eq!(difference(&line["answer"], &answer), None, "{path}");
        }
        knows_what_is_overdue(&library, &answers).await;
        continues_to_lend(&library).await;
        library.close().await;
    }
}
