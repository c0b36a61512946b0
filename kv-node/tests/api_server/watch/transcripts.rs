//! Transcripts of what watches see.
//!
//! `assert_transcript` runs a scenario on a node, and on etcd if `ETCD_ENDPOINT` is set. In a
//! transcript, `>` begins a request, and `0 at +1` is a response for watch 0 with the revision in
//! its header. Revisions count from the start of the scenario, also in requests. `create_watch`
//! records its own response, and `record_response` records the next one.

use super::*;

#[tokio::test]
async fn watch_receives_events_until_canceled() {
    assert_transcript(
        async |mut session| {
            session.create_watch(watch_key("a")).await;
            session.put("a", "1").await;
            session.record_response().await;
            session.put("b", "1").await;
            session.put("a", "2").await;
            session.record_response().await;
            session.delete("a").await;
            session.record_response().await;

            // There is no watch 7, so only the second request gets a response.
            session.cancel(7).await;
            session.cancel(0).await;
            session.record_response().await;
            // The next response is that of the new watch, which shows that the put sent no event.
            session.put("a", "3").await;
            session.create_watch(watch_key("a")).await;
            session.transcript
        },
        r#"> watch "a" ""
0 at +0 created
> put a 1
0 at +1
    put a +1 = "1" created +1 version 1
> put b 1
> put a 2
0 at +3
    put a +3 = "2" created +1 version 2
> delete a
0 at +4
    delete a +4
> cancel 7
> cancel 0
0 at +4 canceled
> put a 3
> watch "a" ""
1 at +5 created
"#,
    )
    .await;
}

#[tokio::test]
async fn watch_ids_are_assigned_and_invalid_watches_rejected() {
    assert_transcript(
        async |mut session| {
            // The first two ranges are empty. An empty key is valid, and the last range has all
            // keys.
            session.create_watch(watch_range("b", "a")).await;
            session.create_watch(watch_range("b", "b")).await;
            session.create_watch(watch_range("", "")).await;
            session.create_watch(watch_range("", "\0")).await;

            // A client can choose any ID that is not in use, and assigned IDs skip the chosen ones.
            for watch_id in [9, 9, -4, 3] {
                session
                    .create_watch(WatchCreateRequest {
                        watch_id,
                        ..watch_key("a")
                    })
                    .await;
            }
            session.create_watch(watch_key("a")).await;
            session.create_watch(watch_key("a")).await;

            // The ID of a canceled watch can be used again.
            session.cancel(9).await;
            session.record_response().await;
            session
                .create_watch(WatchCreateRequest {
                    watch_id: 9,
                    ..watch_key("x")
                })
                .await;

            // Watches 1 and 9 both get the event, in either order.
            session.put("x", "1").await;
            let mut responses = [session.next_response().await, session.next_response().await];
            responses.sort_by_key(|response| response.watch_id);
            for response in responses {
                session
                    .transcript
                    .push_str(&format_response(&response, session.base_revision));
            }
            session.transcript
        },
        r#"> watch "b" "a"
-1 at +0 created canceled (mvcc: watcher range is empty)
> watch "b" "b"
-1 at +0 created canceled (mvcc: watcher range is empty)
> watch "" ""
0 at +0 created
> watch "" "\0"
1 at +0 created
> watch "a" "" as 9
9 at +0 created
> watch "a" "" as 9
-1 at +0 created canceled (mvcc: duplicate watch ID provided on the WatchStream)
> watch "a" "" as -4
-4 at +0 created
> watch "a" "" as 3
3 at +0 created
> watch "a" ""
2 at +0 created
> watch "a" ""
4 at +0 created
> cancel 9
9 at +0 canceled
> watch "x" "" as 9
9 at +0 created
> put x 1
1 at +1
    put x +1 = "1" created +1 version 1
9 at +1
    put x +1 = "1" created +1 version 1
"#,
    )
    .await;
}

#[tokio::test]
async fn watch_starts_at_past_or_future_revision_unless_compacted() {
    assert_transcript(
        async |mut session| {
            for value in ["1", "2"] {
                session.put("a", value).await;
            }
            session.delete("a").await;
            session.put("b", "1").await;

            let watch_from = |start_revision| WatchCreateRequest {
                start_revision,
                ..watch_key("a")
            };
            session.create_watch(watch_from(1)).await;
            session.record_response().await;

            // Revision 6 is in the future: the new watch gets only the second put, watch 0 both.
            session.create_watch(watch_from(6)).await;
            for value in ["3", "4"] {
                session.put("a", value).await;
                session.record_response().await;
            }
            session.record_response().await;

            // A watch can start at the revision of the compaction, but not before it. A negative
            // start revision is rejected without creating a watch.
            session.compact(2).await;
            session.create_watch(watch_from(1)).await;
            session.record_response().await;
            session.create_watch(watch_from(2)).await;
            session.record_response().await;
            session.create_watch(watch_from(-1_000_000)).await;
            session.transcript
        },
        r#"> put a 1
> put a 2
> delete a
> put b 1
> watch "a" "" from +1
0 at +4 created
0 at +4
    put a +1 = "1" created +1 version 1
    put a +2 = "2" created +1 version 2
    delete a +3
> watch "a" "" from +6
1 at +4 created
> put a 3
0 at +5
    put a +5 = "3" created +5 version 1
> put a 4
0 at +6
    put a +6 = "4" created +5 version 2
1 at +6
    put a +6 = "4" created +5 version 2
> compact +2
> watch "a" "" from +1
2 at +6 created
2 at NONE canceled compacted +2
> watch "a" "" from +2
3 at +6 created
3 at +6
    put a +2 = "2" created +1 version 2
    delete a +3
    put a +5 = "3" created +5 version 1
    put a +6 = "4" created +5 version 2
> watch "a" "" from -1000000
-1 at +6 created canceled (etcdserver: mvcc: required revision has been compacted)
"#,
    )
    .await;
}

#[tokio::test]
async fn watch_honors_prev_kv_and_filters() {
    assert_transcript(
        async |mut session| {
            // The compaction removes the previous value, so the first event lacks it.
            session.put("a", "1").await;
            session.put("a", "2").await;
            session.compact(2).await;
            session
                .create_watch(WatchCreateRequest {
                    prev_kv: true,
                    start_revision: 2,
                    ..watch_all()
                })
                .await;
            session.record_response().await;

            session
                .create_watch(WatchCreateRequest {
                    filters: vec![FilterType::Noput.into()],
                    ..watch_all()
                })
                .await;
            session.cancel(0).await;
            session.record_response().await;
            session.put("a", "3").await;
            session.delete("a").await;
            session.record_response().await;

            session
                .create_watch(WatchCreateRequest {
                    prev_kv: true,
                    start_revision: 3,
                    filters: vec![FilterType::Nodelete.into()],
                    ..watch_all()
                })
                .await;
            session.record_response().await;
            session.put("a", "4").await;
            session.record_response().await;

            // A watch with both filters gets no events: the progress response follows directly
            // after the event for watch 2.
            let filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
            session
                .create_watch(WatchCreateRequest {
                    filters,
                    ..watch_all()
                })
                .await;
            session.put("a", "5").await;
            session.record_response().await;
            session.request_progress().await;
            session.record_response().await;
            session.transcript
        },
        r#"> put a 1
> put a 2
> compact +2
> watch "\0" "\0" from +2
0 at +2 created
0 at +2
    put a +2 = "2" created +1 version 2
> watch "\0" "\0"
1 at +2 created
> cancel 0
0 at +2 canceled
> put a 3
> delete a
1 at +4
    delete a +4
> watch "\0" "\0" from +3
2 at +4 created
2 at +4
    put a +3 = "3" created +1 version 3 was "2" of +2
> put a 4
2 at +5
    put a +5 = "4" created +5 version 1
> watch "\0" "\0"
3 at +5 created
> put a 5
2 at +6
    put a +6 = "5" created +5 version 2 was "4" of +5
> progress
-1 at +6
"#,
    )
    .await;
}

#[tokio::test]
async fn the_end_of_a_lease_causes_ordinary_delete_events() {
    assert_transcript(
        async |mut session| {
            let grant = pb::LeaseGrantRequest { id: 0, ttl: 60 };
            let lease_id = session
                .lease
                .lease_grant(grant)
                .await
                .unwrap()
                .into_inner()
                .id;
            for key in ["b", "a"] {
                let put = PutRequest {
                    lease: lease_id,
                    ..put(key, "1")
                };
                session.kv.put(put).await.unwrap();
            }

            session
                .create_watch(WatchCreateRequest {
                    prev_kv: true,
                    ..watch_all()
                })
                .await;

            session
                .lease
                .lease_revoke(pb::LeaseRevokeRequest { id: lease_id })
                .await
                .unwrap();
            session.record_response().await;
            session.transcript
        },
        r#"> watch "\0" "\0"
0 at +2 created
0 at +3
    delete a +3 was "1" of +2
    delete b +3 was "1" of +1
"#,
    )
    .await;
}

#[tokio::test]
async fn watch_requires_read_permission() {
    let server = TestServer::start().await;
    let mut auth = server.auth();
    for name in ["root", "somebody"] {
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
    }

    let root = || "root".to_owned();
    auth.role_add(pb::AuthRoleAddRequest { name: root() })
        .await
        .unwrap();
    let grant = pb::AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();

    let mut responses = Vec::new();
    // A token is accepted with or without `Bearer `. The user `somebody` has no role.
    for (name, prefix) in [("root", ""), ("root", "Bearer "), ("somebody", "")] {
        let credentials = pb::AuthenticateRequest {
            name: name.into(),
            password: "secret".into(),
        };
        let token = auth
            .authenticate(credentials)
            .await
            .unwrap()
            .into_inner()
            .token;

        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(watch_key("a"))),
        };
        let mut request = Request::new(stream::iter([create]));
        let token = format!("{prefix}{token}");
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
        let mut stream = server.watch().watch(request).await.unwrap().into_inner();
        responses.push(stream.message().await.unwrap().unwrap());
    }

    let revision = responses[0].header.as_ref().unwrap().revision;
    let responses: Vec<_> = responses
        .iter()
        .map(|response| format_response(response, revision))
        .collect();
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(
        responses,
        [
            "0 at +0 created\n".to_owned(),
            "0 at +0 created\n".to_owned(),
            format!("-1 at +0 created canceled ({denied})\n")
        ]
    );
    server.stop().await;
}

#[tokio::test]
async fn a_transaction_is_delivered_atomically() {
    assert_transcript(
        async |mut session| {
            session.put("c", "1").await;
            session.create_watch(watch_all()).await;

            let ops = [
                Op::RequestPut(put("b", "1")),
                Op::RequestDeleteRange(delete("c")),
                Op::RequestPut(put("a", "1")),
            ];
            session.kv.txn(txn(ops)).await.unwrap();
            session.record_response().await;

            session
                .create_watch(WatchCreateRequest {
                    start_revision: 1,
                    prev_kv: true,
                    ..watch_range("b", "d")
                })
                .await;
            session.record_response().await;
            session.transcript
        },
        r#"> put c 1
> watch "\0" "\0"
0 at +1 created
0 at +2
    put b +2 = "1" created +2 version 1
    delete c +2
    put a +2 = "1" created +2 version 1
> watch "b" "d" from +1
1 at +2 created
1 at +2
    put c +1 = "1" created +1 version 1
    put b +2 = "1" created +2 version 1
    delete c +2 was "1" of +1
"#,
    )
    .await;
}
