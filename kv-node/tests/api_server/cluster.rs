//! etcd's Cluster and Maintenance services, on a cluster of one.

use std::sync::Arc;

use kv_node::Env;
use kv_proto::etcdserverpb as pb;
use kv_proto::internals::erase_log::{ENABLED, ERASE_LOG_HEADER, LOG_ERASED_HEADER};
use kv_wal::{Wal, sim::SimDisk};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use crate::api_server::harness::TestServer;
use crate::common::{TEST_TIMEOUT, wait_until};

const UNKNOWN_MEMBER_ID: u64 = 77;

fn grpc_error<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

fn failed_precondition(text: &str) -> (Code, String) {
    (Code::FailedPrecondition, text.to_owned())
}

fn add_voter_request(url: &str) -> pb::MemberAddRequest {
    pb::MemberAddRequest {
        peer_ur_ls: vec![url.to_owned()],
        is_learner: false,
    }
}

fn add_learner_request(url: &str) -> pb::MemberAddRequest {
    pb::MemberAddRequest {
        is_learner: true,
        ..add_voter_request(url)
    }
}

#[tokio::test]
async fn membership_changes_and_their_errors_match_etcd() {
    let server = TestServer::start().await;
    let mut cluster = server.cluster();
    let local_member = server.node.members().remove(0);
    let not_enough_members = (
        Code::Unknown,
        "etcdserver: re-configuration failed due to not enough started members".to_owned(),
    );
    let not_found = (Code::NotFound, "etcdserver: member not found".to_owned());
    let invalid_urls = (
        Code::InvalidArgument,
        "etcdserver: given member URLs are invalid".to_owned(),
    );

    assert_eq!(
        grpc_error(cluster.member_add(add_voter_request("bla")).await),
        invalid_urls
    );
    let urls_exist = failed_precondition("etcdserver: Peer URLs already exists");
    assert_eq!(
        grpc_error(
            cluster
                .member_add(add_voter_request(&local_member.peer_urls[0]))
                .await
        ),
        urls_exist
    );

    let remove = |id| pb::MemberRemoveRequest { id };
    assert_eq!(
        grpc_error(cluster.member_remove(remove(local_member.id)).await),
        not_enough_members
    );
    assert_eq!(
        grpc_error(cluster.member_remove(remove(UNKNOWN_MEMBER_ID)).await),
        not_found
    );

    let promote = |id| pb::MemberPromoteRequest { id };
    assert_eq!(
        grpc_error(cluster.member_promote(promote(UNKNOWN_MEMBER_ID)).await),
        not_found
    );
    assert_eq!(
        grpc_error(cluster.member_promote(promote(local_member.id)).await),
        failed_precondition("etcdserver: can only promote a learner member")
    );

    // A learner that never starts has no name, cannot be promoted, and uses up the learner limit.
    let added = cluster
        .member_add(add_learner_request("http://127.0.0.1:1"))
        .await
        .unwrap()
        .into_inner();
    let learner = added.member.unwrap();
    assert_eq!((learner.name.as_str(), learner.is_learner), ("", true));
    assert_eq!(
        (learner.peer_ur_ls.as_slice(), added.members.len()),
        (&["http://127.0.0.1:1".to_owned()][..], 2)
    );

    assert_eq!(
        grpc_error(cluster.member_promote(promote(learner.id)).await),
        failed_precondition(
            "etcdserver: can only promote a learner member which is in sync with leader"
        )
    );
    assert_eq!(
        grpc_error(
            cluster
                .member_add(add_learner_request("http://127.0.0.1:2"))
                .await
        ),
        failed_precondition("etcdserver: too many learner members in cluster")
    );

    // Updating peer URLs requires an existing member, and valid URLs that are not in use.
    let update = |id, url: &str| pb::MemberUpdateRequest {
        id,
        peer_ur_ls: vec![url.to_owned()],
    };
    assert_eq!(
        grpc_error(
            cluster
                .member_update(update(UNKNOWN_MEMBER_ID, "http://127.0.0.1:3"))
                .await
        ),
        not_found
    );
    assert_eq!(
        grpc_error(
            cluster
                .member_update(update(learner.id, &local_member.peer_urls[0]))
                .await
        ),
        urls_exist
    );
    assert_eq!(
        grpc_error(cluster.member_update(update(learner.id, "bla")).await),
        invalid_urls
    );

    let updated = cluster
        .member_update(update(learner.id, "http://127.0.0.1:3"))
        .await
        .unwrap()
        .into_inner();
    let updated_member = updated
        .members
        .iter()
        .find(|other| other.id == learner.id)
        .unwrap();
    assert_eq!(updated_member.peer_ur_ls, ["http://127.0.0.1:3"]);

    let after_removal = cluster
        .member_remove(remove(learner.id))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(after_removal.members.len(), 1);

    // While a new voter has not started, no other can be added, but the cluster keeps working.
    let voter = cluster
        .member_add(add_voter_request("http://127.0.0.1:4"))
        .await
        .unwrap()
        .into_inner();
    assert!(!voter.member.as_ref().unwrap().is_learner);
    assert_eq!(
        grpc_error(
            cluster
                .member_add(add_voter_request("http://127.0.0.1:5"))
                .await
        ),
        not_enough_members
    );

    let target_id = voter.member.as_ref().unwrap().id;
    let mut maintenance = server.maintenance();
    assert_eq!(
        grpc_error(
            maintenance
                .move_leader(pb::MoveLeaderRequest { target_id })
                .await
        ),
        failed_precondition("etcdserver: bad leader transferee"),
        "it has no vote yet, so it cannot take over"
    );

    let put = pb::PutRequest {
        key: "still".into(),
        ..Default::default()
    };
    server.kv().put(put).await.unwrap();
    cluster
        .member_remove(remove(voter.member.unwrap().id))
        .await
        .unwrap();
    server.stop().await;
}

#[tokio::test]
async fn member_add_fails_without_quorum() {
    let server = TestServer::start_without_quorum().await;

    let error = grpc_error(
        server
            .cluster()
            .member_add(add_learner_request("http://127.0.0.1:1"))
            .await,
    );
    assert_eq!(
        error,
        (Code::Unavailable, "etcdserver: no leader".to_owned())
    );
    server.stop().await;
}

#[tokio::test]
async fn maintenance_requests_match_etcd() {
    let server = TestServer::start().await;
    let mut maintenance = server.maintenance();
    let local_id = server.node.identity().member_id;

    let transfer_to = |target_id| pb::MoveLeaderRequest { target_id };
    maintenance
        .move_leader(transfer_to(local_id))
        .await
        .unwrap();
    assert_eq!(
        grpc_error(
            maintenance
                .move_leader(transfer_to(UNKNOWN_MEMBER_ID))
                .await
        ),
        failed_precondition("etcdserver: bad leader transferee")
    );

    maintenance
        .defragment(pb::DefragmentRequest {})
        .await
        .unwrap();
    let hash = maintenance
        .hash(pb::HashRequest {})
        .await
        .unwrap()
        .into_inner()
        .hash;
    let kv_hash = maintenance
        .hash_kv(pb::HashKvRequest::default())
        .await
        .unwrap()
        .into_inner()
        .hash;
    assert_eq!(hash, kv_hash);

    use pb::downgrade_request::DowngradeAction;
    let downgrade = |action: i32, version: &str| pb::DowngradeRequest {
        action,
        version: version.to_owned(),
    };
    let invalid = |text: &str| (Code::InvalidArgument, text.to_owned());

    // There is no release to downgrade to, so every well-formed version is rejected.
    for action in [DowngradeAction::Validate, DowngradeAction::Enable] {
        for version in ["3.4", "3.4.0", "9.9.9"] {
            let error = grpc_error(
                maintenance
                    .downgrade(downgrade(action.into(), version))
                    .await,
            );
            assert_eq!(
                error,
                invalid("etcdserver: invalid downgrade target version")
            );
        }
        let error = grpc_error(maintenance.downgrade(downgrade(action.into(), "bla")).await);
        assert_eq!(
            error,
            invalid("etcdserver: wrong downgrade target version format")
        );
    }

    let error = grpc_error(
        maintenance
            .downgrade(downgrade(DowngradeAction::Cancel.into(), ""))
            .await,
    );
    assert_eq!(
        error,
        failed_precondition("etcdserver: no inflight downgrade job")
    );
    let unknown_action = 9;
    let error = grpc_error(maintenance.downgrade(downgrade(unknown_action, "")).await);
    assert_eq!(
        error,
        (Code::Unknown, "etcdserver: unknown method".to_owned())
    );
    server.stop().await;
}

#[tokio::test]
async fn defragment_reports_space_held_by_a_backup() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    let mut maintenance = server.maintenance();
    let put = pb::PutRequest {
        key: "started".into(),
        ..Default::default()
    };
    let revision = kv
        .put(put)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;

    // An open snapshot, as during a backup, keeps compacted data on disk.
    let snapshot = server.node.store().snapshot().unwrap();
    let compact = pb::CompactionRequest {
        revision,
        ..Default::default()
    };
    kv.compact(compact).await.unwrap();

    let error = grpc_error(maintenance.defragment(pb::DefragmentRequest {}).await);
    let message = "quorate: not all space is free yet: a backup or snapshot is being read";
    assert_eq!(error, (Code::ResourceExhausted, message.to_owned()));

    drop(snapshot);
    maintenance
        .defragment(pb::DefragmentRequest {})
        .await
        .unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_log_on_a_full_disk_is_not_reported_as_erased() {
    let disk = Arc::new(SimDisk::new());
    let log_disk = disk.clone();
    let env = Env {
        log: Arc::new(move |_, options| Ok(Wal::open(log_disk.mount(), options)?)),
        ..Env::real()
    };
    let server = TestServer::start_with_env(env).await;
    let erase_log = async || {
        let mut request = Request::new(pb::DefragmentRequest {});
        let enabled = ENABLED.parse().unwrap();
        request.metadata_mut().insert(ERASE_LOG_HEADER, enabled);
        server.maintenance().defragment(request).await
    };

    disk.refuse_writes(true);
    let message =
        "quorate: erasing the log has not finished, see the messages of this node and try again";
    assert_eq!(
        grpc_error(erase_log().await),
        (Code::Unavailable, message.to_owned())
    );

    disk.refuse_writes(false);
    let response = erase_log().await.unwrap();
    assert!(response.metadata().contains_key(LOG_ERASED_HEADER));
    server.stop().await;
}

#[tokio::test]
async fn alarms_reject_the_same_requests_as_in_etcd() {
    let server = TestServer::start().await;
    let mut maintenance = server.maintenance();
    let member_id = server.node.identity().member_id;
    // Below, `None` is `AlarmType::None`, which `Get` takes to mean all types.
    use pb::{AlarmType::*, alarm_request::AlarmAction::*};
    let put = || pb::PutRequest {
        key: "a".into(),
        ..Default::default()
    };
    let delete = || pb::DeleteRangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    let mut send_alarm_request = async |action: pb::alarm_request::AlarmAction,
                                        kind: pb::AlarmType| {
        let request = pb::AlarmRequest {
            action: action.into(),
            member_id,
            alarm: kind.into(),
        };
        maintenance
            .alarm(request)
            .await
            .unwrap()
            .into_inner()
            .alarms
    };
    let raised_alarm = |kind: pb::AlarmType| pb::AlarmMember {
        member_id,
        alarm: kind.into(),
    };

    assert_eq!(send_alarm_request(Get, None).await, []);
    assert_eq!(
        send_alarm_request(Deactivate, Nospace).await,
        [],
        "clearing an alarm that is not raised is no error"
    );
    // Raising an alarm twice is no error. NOSPACE rejects puts, but allows deletions.
    assert_eq!(
        send_alarm_request(Activate, Nospace).await,
        [raised_alarm(Nospace)]
    );
    assert_eq!(
        send_alarm_request(Activate, Nospace).await,
        [raised_alarm(Nospace)]
    );
    let no_space = (
        Code::ResourceExhausted,
        "etcdserver: mvcc: database space exceeded".to_owned(),
    );
    assert_eq!(grpc_error(server.kv().put(put()).await), no_space);
    server.kv().delete_range(delete()).await.unwrap();

    let status = server
        .maintenance()
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        status.errors,
        [format!("memberID:{member_id} alarm:NOSPACE ")]
    );
    assert_eq!(
        server.get("/health").await.json()["reason"],
        "ALARM NOSPACE"
    );
    assert_eq!(
        server.get("/health?exclude=NOSPACE").await.json()["health"],
        "true"
    );
    let metrics = server.get("/metrics").await;
    assert!(
        metrics
            .text()
            .contains("quorate_alarms{alarm=\"NOSPACE\"} 1\n"),
        "{}",
        metrics.text()
    );

    // CORRUPT rejects deletions too, but allows reads.
    assert_eq!(
        send_alarm_request(Activate, Corrupt).await,
        [raised_alarm(Corrupt)]
    );
    assert_eq!(
        send_alarm_request(Get, None).await,
        [raised_alarm(Nospace), raised_alarm(Corrupt)]
    );
    assert_eq!(
        send_alarm_request(Get, Corrupt).await,
        [raised_alarm(Corrupt)]
    );
    let corrupt = (Code::DataLoss, "etcdserver: corrupt cluster".to_owned());
    assert_eq!(grpc_error(server.kv().put(put()).await), corrupt);
    assert_eq!(
        grpc_error(server.kv().delete_range(delete()).await),
        corrupt
    );
    let range = pb::RangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    server.kv().range(range).await.unwrap();

    assert_eq!(
        send_alarm_request(Activate, None).await,
        [],
        "no kind of alarm is given"
    );
    assert_eq!(
        send_alarm_request(Deactivate, Corrupt).await,
        [raised_alarm(Corrupt)]
    );
    assert_eq!(
        send_alarm_request(Deactivate, Nospace).await,
        [raised_alarm(Nospace)]
    );
    assert_eq!(send_alarm_request(Get, None).await, []);
    server.kv().put(put()).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn membership_changes_are_rejected_while_a_member_is_down() {
    let mut servers = TestServer::start_three().await;
    let leader_index = servers.iter().position(TestServer::is_leader).unwrap();
    let leader = servers.swap_remove(leader_index);
    let stopped_follower = servers.pop().unwrap();
    let running_follower = servers.pop().unwrap();

    // Both followers must have published their client URLs. Until then they count as not started,
    // and the change would be rejected for that reason.
    wait_until("all announced", || {
        leader
            .node
            .members()
            .iter()
            .all(|member| !member.client_urls.is_empty())
    })
    .await;
    leader
        .node
        .read_barrier(Instant::now() + TEST_TIMEOUT)
        .await
        .unwrap();

    stopped_follower.stop().await;
    let add = pb::MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: false,
    };
    let unhealthy = (
        Code::Unavailable,
        "etcdserver: unhealthy cluster".to_owned(),
    );

    let mut cluster = leader.cluster();
    let error = loop {
        // The leader accepts changes until its followers have been silent for some time.
        let added = cluster.member_add(add.clone()).await;
        match added {
            Err(status) => break status,
            Ok(added) => {
                let id = added.into_inner().member.unwrap().id;
                cluster
                    .member_remove(pb::MemberRemoveRequest { id })
                    .await
                    .unwrap();
            }
        }
    };
    assert_eq!((error.code(), error.message().to_owned()), unhealthy);

    let remove_running = pb::MemberRemoveRequest {
        id: running_follower.node.identity().member_id,
    };
    assert_eq!(
        grpc_error(cluster.member_remove(remove_running).await),
        unhealthy
    );
    TestServer::stop_all(vec![leader, running_follower]).await;
}

/// Checks the responses of a leader whose followers have stopped, before it steps down.
#[tokio::test]
async fn leader_without_followers_times_out_writes_and_transfers() {
    let mut servers = TestServer::start_three_with_short_timeout().await;
    let leader_index = servers.iter().position(TestServer::is_leader).unwrap();
    let leader = servers.swap_remove(leader_index);
    let first_follower = servers.pop().unwrap();
    let second_follower = servers.pop().unwrap();
    let put = pb::PutRequest {
        key: "a".into(),
        ..Default::default()
    };

    // Wait until the cluster is fully up, which can take longer than the short request timeout.
    wait_until("all announced", || {
        leader
            .node
            .members()
            .iter()
            .all(|member| !member.client_urls.is_empty())
    })
    .await;
    leader
        .node
        .read_barrier(Instant::now() + TEST_TIMEOUT)
        .await
        .unwrap();

    let stopped_id = first_follower.node.identity().member_id;
    tokio::join!(first_follower.stop(), second_follower.stop());
    assert!(leader.is_leader());

    // The write may have been executed; the client has to find out.
    let timed_out = (
        Code::Unavailable,
        "etcdserver: request timed out".to_owned(),
    );
    assert_eq!(grpc_error(leader.kv().put(put).await), timed_out);

    let transfer = leader
        .maintenance()
        .move_leader(pb::MoveLeaderRequest {
            target_id: stopped_id,
        })
        .await;
    assert_eq!(
        grpc_error(transfer),
        (
            Code::Unavailable,
            "etcdserver: request timed out, leader transfer took too long".to_owned()
        )
    );
    leader.stop().await;
}

#[tokio::test]
async fn number_of_alarms_is_limited() {
    let server = TestServer::start().await;
    let mut maintenance = server.maintenance();
    let mut raise = async |member_id| {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id,
            alarm: pb::AlarmType::Nospace.into(),
        };
        maintenance.alarm(request).await
    };

    for member_id in 1..=kv_core::ALARMS_MAX as u64 {
        raise(member_id).await.unwrap();
    }

    let error = grpc_error(raise(u64::MAX).await);
    assert_eq!(
        error,
        (
            Code::ResourceExhausted,
            "quorate: too many alarms".to_owned()
        )
    );
    server.stop().await;
}
