//! Tests which panics end a process. Each test runs itself again as a child process.

// Helpers of tests may panic, too.
#![allow(clippy::unwrap_used)]

use std::{
    env, future,
    process::{self, Command, Output},
    thread,
};

use kv_process::panics::{as_here, contain, contained};

/// The environment variable that marks the child process, which panics.
const PANICS: &str = "KV_PROCESS_PANICS";
/// The exit code of the child process if its panics have not ended it.
const SURVIVED: i32 = 7;

/// Runs `program` in a child process.
fn process_of(test: &str, program: impl Future<Output = ()>) -> Output {
    if env::var_os(PANICS).is_none() {
        let arguments = ["--exact", test, "--nocapture"];
        let mut command = Command::new(env::current_exe().unwrap());
        return command.args(arguments).env(PANICS, "1").output().unwrap();
    }
    kv_process::log("info".parse().unwrap());
    kv_process::run(Some(2), program).unwrap();
    process::exit(SURVIVED)
}

#[track_caller]
fn assert_ended_by_panic(output: &Output) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(101), "{said}");
    assert!(
        said.contains("ERROR") && said.contains("exiting because this process panicked at"),
        "{said}"
    );
}

#[test]
fn a_task_ends_the_process() {
    assert_ended_by_panic(&process_of("a_task_ends_the_process", async {
        // No other task waits for this one.
        tokio::spawn(async { panic!("a lease could not be ended") });
        future::pending::<()>().await;
    }));
}

#[test]
fn a_thread_ends_the_process() {
    assert_ended_by_panic(&process_of("a_thread_ends_the_process", async {
        thread::spawn(|| panic!("nobody joins it"));
        future::pending::<()>().await;
    }));
}

#[test]
fn what_is_contained_does_not() {
    let output = process_of("what_is_contained_does_not", async {
        let request = tokio::spawn(contained(async {
            tokio::task::yield_now().await;
            // Work that a contained task passes to another thread is contained as well.
            let handed = tokio::task::spawn_blocking(as_here(|| panic!("a bad value")));
            assert!(handed.await.is_err());
            panic!("a bad request")
        }));
        assert!(request.await.is_err());
        assert!(
            thread::spawn(|| contain(|| panic!("a bad page")))
                .join()
                .is_err()
        );
    });
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(SURVIVED), "{said}");
    assert!(
        said.contains("a bad value") && said.contains("a bad request"),
        "{said}"
    );
}

#[test]
fn a_task_that_a_contained_one_starts_is_not() {
    assert_ended_by_panic(&process_of(
        "a_task_that_a_contained_one_starts_is_not",
        async {
            contained(async { drop(tokio::spawn(async { panic!("the batch is lost") })) }).await;
            future::pending::<()>().await;
        },
    ));
}
