//! Watch streams: large responses, slow clients, progress, limits, and how streams end.
//!
//! `assert_transcript` runs a scenario on a node, and on etcd if it is available. In a transcript,
//! `>` marks a request, and `1 at +2` is a response for watch 1, two revisions after the session's
//! `base_revision`.

use super::*;

#[tokio::test]
async fn oversized_responses_are_fragmented() {
    let scenario = async |mut session: WatchSession| {
        session
            .create_watch(WatchCreateRequest {
                fragment: true,
                ..watch_all()
            })
            .await;
        // Previous values make a response larger than the maximum size of a request.
        session
            .create_watch(WatchCreateRequest {
                prev_kv: true,
                fragment: true,
                ..watch_all()
            })
            .await;

        for digit in ["1", "2"] {
            let puts = ["a", "b", "c", "d", "e"].map(|key| put(key, digit.repeat(300_000)));
            session.kv.txn(txn(puts.map(Op::RequestPut))).await.unwrap();
        }

        let mut transcript = String::new();
        let mut received = 0;
        // Each of the two watches gets five events from each of the two transactions.
        while received < 20 {
            let response = session.next_response().await;
            received += response.events.len();
            let keys: Vec<_> = response
                .events
                .iter()
                .map(|event| text(&event.kv.as_ref().unwrap().key))
                .collect();
            let revision = response.header.unwrap().revision - session.base_revision;
            // For the watch with `prev_kv`, record the revision, the keys and the `fragment` flag.
            if response.watch_id == 1 {
                writeln!(
                    transcript,
                    "{revision:+} {} {}",
                    keys.concat(),
                    response.fragment
                )
                .unwrap();
            }
        }
        transcript
    };
    assert_transcript(scenario, "+1 abcde false\n+2 abc true\n+2 de false\n").await;
}

#[tokio::test]
async fn idle_watches_get_progress_notifications() {
    assert_transcript(
        async |mut session| {
            session.create_watch(watch_key("b")).await;
            // Created last, because a notification could otherwise precede the response to the
            // other request.
            session
                .create_watch(WatchCreateRequest {
                    progress_notify: true,
                    ..watch_key("a")
                })
                .await;
            session.put("c", "1").await;

            // A notification from before the put may still arrive.
            let mut notification = session.next_response().await;
            while notification.header.as_ref().unwrap().revision == session.base_revision {
                notification = session.next_response().await;
            }
            session
                .transcript
                .push_str(&format_response(&notification, session.base_revision));
            session.transcript
        },
        r#"> watch "b" ""
0 at +0 created
> watch "a" ""
1 at +0 created
> put c 1
1 at +1
"#,
    )
    .await;
}

#[tokio::test]
async fn a_watch_gets_no_progress_from_before_its_start() {
    assert_transcript(
        async |mut session| {
            let with_progress = |key, start_revision| WatchCreateRequest {
                start_revision,
                progress_notify: true,
                ..watch_key(key)
            };
            session.create_watch(with_progress("a", 100)).await;
            session.request_progress().await;
            session.create_watch(with_progress("b", 0)).await;

            // Only the second watch gets notifications.
            session.record_response().await;
            session.record_response().await;
            session.transcript
        },
        r#"> watch "a" "" from +100
0 at +0 created
> progress
> watch "b" ""
1 at +0 created
1 at +0
1 at +0
"#,
    )
    .await;
}

#[tokio::test]
async fn a_stream_outlives_its_requests_and_ends_with_the_node() {
    let server = TestServer::start().await;
    let mut session = WatchSession::connect(server.url("")).await;
    session.create_watch(watch_key("a")).await;

    // Replacing the sender closes the request stream.
    let (requests, _) = mpsc::channel(1);
    session.requests = requests;
    session.put("a", "1").await;
    session.record_response().await;

    let mut responses = session.responses;
    let error = tokio::spawn(async move { responses.next().await.unwrap().unwrap_err() });
    server.stop().await;
    let error = error.await.unwrap();
    // This message shows that the node ended the watch itself, instead of waiting for it and then
    // closing the connection.
    assert_eq!(
        (error.code(), error.message()),
        (Code::Unavailable, "etcdserver: server stopped")
    );
}

/// A client resumes a watch at the revision after the last one that it has received. If that has
/// been compacted, a node that stops first sends a progress notification with a newer revision.
#[tokio::test]
async fn at_shutdown_unrequested_progress_goes_only_to_watches_that_could_not_resume() {
    let server = TestServer::start().await;
    let mut session = WatchSession::connect(server.url("")).await;
    session.create_watch(watch_key("idle")).await;
    session.create_watch(watch_key("changed")).await;
    session.put("changed", "1").await;
    session.record_response().await;
    session.put("other", "1").await;

    // The second watch would resume at exactly this revision.
    session.compact(2).await;
    session.create_watch(watch_key("new")).await;
    session.put("other", "2").await;

    let base_revision = session.base_revision;
    let responses = tokio::spawn(session.responses.collect::<Vec<_>>());
    server.stop().await;

    let responses = responses.await.unwrap().into_iter().flatten();
    let progress: Vec<_> = responses
        .map(|response| {
            (
                response.watch_id,
                response.header.unwrap().revision - base_revision,
            )
        })
        .collect();
    // Only the idle watch, with ID 0, would resume at a compacted revision.
    assert_eq!(progress, [(0, 3)]);
}

#[tokio::test]
async fn at_shutdown_progress_that_a_client_already_has_is_not_repeated() {
    let server = TestServer::start().await;
    let mut session = WatchSession::connect(server.url("")).await;
    session.create_watch(watch_key("idle")).await;
    session.put("other", "1").await;
    session.put("other", "2").await;
    session.compact(2).await;
    session.request_progress().await;
    session.record_response().await;

    let responses = tokio::spawn(session.responses.collect::<Vec<_>>());
    server.stop().await;
    assert_eq!(responses.await.unwrap().into_iter().flatten().count(), 0);
}

#[tokio::test]
async fn without_a_leader_watches_that_require_one_are_refused_and_others_stay_open() {
    let server = TestServer::start_without_quorum().await;
    let open_stream = |needs_leader: bool| {
        let (requests, queue) = mpsc::channel(16);
        let mut request = Request::new(ReceiverStream::new(queue));
        if needs_leader {
            request
                .metadata_mut()
                .insert("hasleader", "true".parse().unwrap());
        }
        let mut client = server.watch();
        async move { (client.watch(request).await, requests) }
    };

    let needs_leader = true;
    let (rejected, _) = open_stream(needs_leader).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(
        (rejected.code(), rejected.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );

    let needs_leader = false;
    let (responses, requests) = open_stream(needs_leader).await;
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch_key("a"))),
    };
    requests.send(create).await.unwrap();
    let mut responses = responses.unwrap().into_inner();
    let created = responses.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled);

    // The simulation checks that the watch outlasts the outage. Here, only the shutdown ends it.
    server.stop().await;
    assert_eq!(
        responses.message().await.unwrap_err().message(),
        "etcdserver: server stopped"
    );
}

#[tokio::test]
async fn a_client_that_never_reads_does_not_block_others() {
    let server = TestServer::start().await;
    let mut slow_client = WatchSession::connect(server.url("")).await;
    slow_client.create_watch(watch_all()).await;
    let mut reader = WatchSession::connect(server.url("")).await;
    reader.create_watch(watch_all()).await;

    // 24 MiB in all, which is more than the flow-control windows and buffers can hold.
    let writes = 96;
    for n in 0..writes {
        let value = vec![b'0' + (n % 10) as u8; 256 << 10];
        reader.kv.put(put("a", value)).await.unwrap();
        let response = reader.next_response().await;
        assert_eq!(response.events.len(), 1);
    }

    // The slow watch has fallen behind, and little memory is spent on events that wait for it.
    let stats = server.node.hub().stats();
    assert!(
        stats.fell_behind > 0 && stats.waiting_bytes < 2 << 20,
        "{stats:?}"
    );

    // The client still receives everything that it has not read.
    let mut received = 0;
    while received < writes {
        let response = slow_client.next_response().await;
        for event in response
            .events
            .iter()
            .filter(|event| event.kv.as_ref().unwrap().key == "a")
        {
            assert_eq!(
                event.kv.as_ref().unwrap().value[0],
                b'0' + (received % 10) as u8
            );
            received += 1;
        }
    }

    wait_until("all is caught up", || server.node.hub().stats().behind == 0).await;
    drop((slow_client, reader));
    wait_until("nothing is left", || server.node.hub().stats().watches == 0).await;
    server.stop().await;
}

/// Tests the limit for one stream. The higher limit for a whole node works the same way.
#[tokio::test]
async fn more_watches_than_a_stream_may_have_are_refused_one_by_one() {
    const EXCESS: usize = 2000;
    let server = TestServer::start().await;
    let channel = Endpoint::from_shared(server.url(""))
        .unwrap()
        .connect_lazy();

    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch_key("a"))),
    };
    let requests = stream::repeat(create)
        .take(STREAM_WATCHES_MAX + EXCESS)
        .chain(stream::pending());
    let responses = WatchClient::new(channel)
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    let mut responses = responses.map(Result::unwrap);

    let created: Vec<WatchResponse> = responses
        .by_ref()
        .take(STREAM_WATCHES_MAX + EXCESS)
        .collect()
        .await;
    let (accepted, rejected) = created.split_at(STREAM_WATCHES_MAX);
    assert!(
        accepted
            .iter()
            .all(|response| response.created && !response.canceled)
    );
    for response in rejected {
        assert!(response.created && response.canceled);
        assert_eq!(
            (response.watch_id, response.cancel_reason.as_str()),
            (-1, "etcdserver: too many requests")
        );
    }

    // The node keeps working, and so does the stream, which gets an event for each of its watches.
    let mut other = WatchSession::connect(server.url("")).await;
    other.create_watch(watch_key("a")).await;
    other.put("a", "1").await;
    assert_eq!(other.next_response().await.events.len(), 1);
    let received: Vec<WatchResponse> = responses.take(STREAM_WATCHES_MAX).collect().await;
    assert!(received.iter().all(|response| response.events.len() == 1));
    server.stop().await;
}

/// The test calls the port's service directly, because a socket is not always ready.
#[tokio::test]
async fn a_flood_of_requests_lets_other_tasks_run() {
    const REQUESTS_MAX: usize = 100_000;
    let launcher = Launcher::new(1);
    let test_node = launcher.start(0).await;
    wait_until_ready(&launcher.machines[0].client_address).await;

    // Requests that get no response, until a task that the first one spawns has run. The runtime
    // has one thread, so the stream must yield for that.
    let mut other_task = None;
    let flood = (0..).map_while(move |count: usize| {
        assert!(count < REQUESTS_MAX, "no other task has run");
        let task = other_task.get_or_insert_with(|| tokio::spawn(async {}));
        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 7 });
        (!task.is_finished()).then_some(cancel)
    });
    let requests = flood
        .chain([RequestUnion::CreateRequest(watch_key("a"))])
        .map(|request| WatchRequest {
            request_union: Some(request),
        });

    let mut client = WatchClient::new(test_node.running.clients());
    let responses = client.watch(stream::iter(requests)).await;
    let mut responses = responses.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);

    drop((client, responses));
    test_node.stop().await;
}
