//! Real clients resume their watches after `auth enable` and `user passwd`, and lose them with
//! their permission. etcd keeps delivering instead, so there is no transcript to compare with.

use super::{run_script, target::Target};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_resume_after_auth_enable_and_end_after_revocation() {
    // The test is skipped unless etcd and its tools are installed.
    if !quorate_oracle::is_installed() {
        return;
    }

    let member_count = 1;
    let target = Target::start_with_balancer(member_count).await;
    let run = tokio::task::spawn_blocking(move || (run_script("watch-access", &target), target));
    let (transcript, _target) = run.await.unwrap();

    // Each line has the name of a watcher, the values that it received, and any final error.
    assert_eq!(
        transcript,
        "etcdctl: value-1 value-2 value-3\n\
         quorate: value-1 value-2 value-3\n\
         anonymous-etcdctl: value-1 user name is empty\n\
         anonymous-quorate: value-1 user name is empty\n"
    );
}
