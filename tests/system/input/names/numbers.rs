//! Revisions and IDs can be copied between the console, the command line and the JSON API, although
//! each of them prints numbers differently.

use quorate_harness::{http_client, put};

use super::TestNode;

const NO_LEASE: i64 = 0;
const LEASE_TTL_S: i64 = 600;

#[tokio::test]
async fn revisions_can_be_copied_from_the_console() {
    let node = TestNode::start("n1", &[]).await;
    // The console prints revisions from 1,000 on with a comma. Write 1,000 times, 50 at a time.
    let mut writes = tokio::task::JoinSet::new();
    for _ in 0..1000 {
        let client = node.client.clone();
        writes.spawn(async move { put(&client, "other", "").await.unwrap() });
        if writes.len() == 50 {
            writes.join_next().await.unwrap().unwrap();
        }
    }
    writes.join_all().await;
    // An empty store has revision 1, so these are the revisions 1,002 and 1,003.
    node.put(b"k", "old", NO_LEASE).await;
    node.put(b"k", "new", NO_LEASE).await;

    assert_eq!(
        node.output(&["get", "k", "--rev", "1,002", "--limit", "1,000"]),
        "k\nold\n"
    );
    let http_client = quorate_harness::Browser::new(node.url.clone());
    assert_eq!(
        http_client.page("/v1/kv/k?rev=1,002").await.unwrap(),
        (200, "old".to_owned())
    );

    // Flags other than revisions accept the comma too.
    node.output(&[
        "bench",
        "put",
        "--total",
        "1",
        "--clients",
        "1",
        "--conns",
        "1",
        "--rate",
        "1,000",
    ]);

    // A period is not accepted as a separator. Exit code 2 reports a usage error.
    assert_eq!(node.run(&["compact", "1.002"]).status.code(), Some(2));
    assert_eq!(
        node.output(&["compact", "1,002"]),
        "compacted revision 1002\n"
    );
}

#[tokio::test]
async fn ids_can_be_copied_from_json() {
    let node = TestNode::start("n1", &[]).await;
    for id in [7_587_883_297_451_550_223, -7_587_883_297_451_550_223] {
        node.client.lease_grant(LEASE_TTL_S, id).await.unwrap();
        let listed = node.output(&["lease", "list"]);
        // The first line has the number of leases.
        let hex_id = listed.lines().nth(1).unwrap();
        node.output(&["put", "k", "v", "--lease", hex_id]);
        let revoked = node.output(&["lease", "revoke", "--", &id.to_string()]);
        assert_eq!(revoked, format!("lease {hex_id} revoked\n"));
    }

    let linearizable = true;
    let member = node
        .client
        .member_list(linearizable)
        .await
        .unwrap()
        .members
        .remove(0);
    // An ID with at most 16 digits is read as hexadecimal. The command then fails, and its hint
    // has the member's hexadecimal ID.
    let update = node.run(&[
        "member",
        "update",
        &member.id.to_string(),
        "--peer-urls",
        &member.peer_ur_ls[0],
    ]);
    assert_eq!(
        update.status.success(),
        member.id >= 10_u64.pow(16),
        "{update:?}"
    );
    let printed = String::from_utf8([update.stdout, update.stderr].concat()).unwrap();
    assert!(printed.contains(&format!("{:x}", member.id)), "{printed}");
}

#[tokio::test]
async fn a_short_id_stays_hexadecimal() {
    let node = TestNode::start("n1", &[]).await;
    for id in [1234, 0x1234] {
        node.client.lease_grant(LEASE_TTL_S, id).await.unwrap();
    }

    assert_eq!(
        node.output(&["lease", "revoke", "1234"]),
        "lease 0000000000001234 revoked\n"
    );

    // Now only the lease with the decimal ID 1234 exists, so errors suggest its hexadecimal ID.
    let stderr_of = |args: &[&str]| String::from_utf8(node.run(args).stderr).unwrap();
    for command in ["revoke", "timetolive", "keep-alive"] {
        let stderr = stderr_of(&["lease", command, "1234"]);
        assert!(
            stderr.contains("the lease that is 1234 in JSON is 00000000000004d2"),
            "{stderr}"
        );
    }
    assert!(stderr_of(&["put", "k", "v", "--lease", "1234"]).contains("4d2"));

    node.output(&["lease", "revoke", "4d2"]);
    assert!(!stderr_of(&["lease", "revoke", "1234"]).contains("4d2"));
}

#[tokio::test]
async fn ids_of_the_command_line_can_be_sent_over_http() {
    let node = TestNode::start("n1", &[]).await;
    let http = http_client();
    for (id, text) in [
        (0x4d2, "00000000000004d2"),
        (-5, "fffffffffffffffb"),
        (1234, "1234"),
    ] {
        node.client.lease_grant(LEASE_TTL_S, id).await.unwrap();

        let revoke = http.post(format!("{}/v3/lease/revoke", node.url));
        let response = revoke
            .json(&serde_json::json!({ "ID": text }))
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), 200, "{text}");
    }
    assert!(node.client.lease_leases().await.unwrap().leases.is_empty());
}
