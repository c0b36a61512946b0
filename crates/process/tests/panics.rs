//! Tests which panics end a process. Each test runs itself again as a child process.
//!
//! A panic ends the process unless it is *contained*: it happens in a closure passed to `contain`,
//! or in a future passed to `contain_panics`.

// Helpers of tests may panic, too.
#![allow(clippy::unwrap_used)]

use std::{
    env, future,
    process::{self, Command, Output},
    thread,
};

use kv_process::panics::{contain, contain_panics, inherit_panic_handling};

/// The environment variable that marks the child process, which panics.
const CHILD_VARIABLE: &str = "KV_PROCESS_PANICS";
/// The exit code of the child process if its panics have not ended it.
const SURVIVED_EXIT_CODE: i32 = 7;
const PANIC_EXIT_CODE: i32 = 101;

/// Runs the test `test_name` again in a child process, and returns its output. In that child, this
/// function instead runs `program` and exits.
fn run_in_child(test_name: &str, program: impl Future<Output = ()>) -> Output {
    if env::var_os(CHILD_VARIABLE).is_none() {
        let arguments = ["--exact", test_name, "--nocapture"];
        let mut command = Command::new(env::current_exe().unwrap());
        return command
            .args(arguments)
            .env(CHILD_VARIABLE, "1")
            .output()
            .unwrap();
    }

    kv_process::log("info".parse().unwrap());
    let worker_threads = Some(2);
    kv_process::run(worker_threads, program).unwrap();
    process::exit(SURVIVED_EXIT_CODE)
}

#[track_caller]
fn assert_ended_by_panic(output: &Output) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(PANIC_EXIT_CODE), "{stderr}");
    assert!(
        stderr.contains("ERROR") && stderr.contains("exiting because this process panicked at"),
        "{stderr}"
    );
}

#[test]
fn panic_in_task_ends_the_process() {
    assert_ended_by_panic(&run_in_child("panic_in_task_ends_the_process", async {
        // No other task waits for this one.
        tokio::spawn(async { panic!("a lease could not be ended") });
        future::pending::<()>().await;
    }));
}

#[test]
fn panic_in_thread_ends_the_process() {
    assert_ended_by_panic(&run_in_child("panic_in_thread_ends_the_process", async {
        thread::spawn(|| panic!("nobody joins it"));
        future::pending::<()>().await;
    }));
}

#[test]
fn contained_panic_does_not_end_the_process() {
    let output = run_in_child("contained_panic_does_not_end_the_process", async {
        let request = tokio::spawn(contain_panics(async {
            tokio::task::yield_now().await;
            // Work that a contained task passes to another thread is contained as well.
            let blocking_task =
                tokio::task::spawn_blocking(inherit_panic_handling(|| panic!("a bad value")));
            assert!(blocking_task.await.is_err());
            panic!("a bad request")
        }));
        assert!(request.await.is_err());

        assert!(
            thread::spawn(|| contain(|| panic!("a bad page")))
                .join()
                .is_err()
        );
    });

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(SURVIVED_EXIT_CODE), "{stderr}");
    assert!(
        stderr.contains("a bad value") && stderr.contains("a bad request"),
        "{stderr}"
    );
}

#[test]
fn spawned_task_does_not_inherit_containment() {
    assert_ended_by_panic(&run_in_child(
        "spawned_task_does_not_inherit_containment",
        async {
            contain_panics(async { drop(tokio::spawn(async { panic!("the batch is lost") })) })
                .await;
            future::pending::<()>().await;
        },
    ));
}
