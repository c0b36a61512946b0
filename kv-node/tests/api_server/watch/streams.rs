//! Watch streams: large responses, slow clients, progress, limits, and how streams end.

use super::*;

#[tokio::test]
async fn what_is_too_large_for_a_message_comes_in_fragments() {
    let talk = async |mut talk: Talk| {
        talk.create(WatchCreateRequest {
            fragment: true,
            ..everything()
        })
        .await;
        // Previous values make a response larger than the maximum size of a request.
        talk.create(WatchCreateRequest {
            prev_kv: true,
            fragment: true,
            ..everything()
        })
        .await;
        for letter in ["1", "2"] {
            let puts = ["a", "b", "c", "d", "e"].map(|key| put(key, letter.repeat(300_000)));
            talk.kv.txn(txn(puts.map(Op::RequestPut))).await.unwrap();
        }
        let mut transcript = String::new();
        let mut heard = 0;
        while heard < 20 {
            let answer = talk.answer().await;
            heard += answer.events.len();
            let keys: Vec<_> = answer
                .events
                .iter()
                .map(|event| text(&event.kv.as_ref().unwrap().key))
                .collect();
            let revision = answer.header.unwrap().revision - talk.began;
            if answer.watch_id == 1 {
                writeln!(
                    transcript,
                    "{revision:+} {} {}",
                    keys.concat(),
                    answer.fragment
                )
                .unwrap();
            }
        }
        transcript
    };
    compare(talk, "+1 abcde false\n+2 abc true\n+2 de false\n").await;
}

#[tokio::test]
async fn idle_watches_get_progress_notifications() {
    compare(
        async |mut talk| {
            talk.create(of("b")).await;
            // Created last, because a notification could otherwise precede the response to the
            // other request.
            talk.create(WatchCreateRequest {
                progress_notify: true,
                ..of("a")
            })
            .await;
            talk.put("c", "1").await;
            // A notification from before the put may still arrive.
            let mut report = talk.answer().await;
            while report.header.as_ref().unwrap().revision == talk.began {
                report = talk.answer().await;
            }
            talk.said.push_str(&describe(&report, talk.began));
            talk.said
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
    compare(
        async |mut talk| {
            let notified = |key, start_revision| WatchCreateRequest {
                start_revision,
                progress_notify: true,
                ..of(key)
            };
            talk.create(notified("a", 100)).await;
            talk.progress().await;
            talk.create(notified("b", 0)).await;
            // Only the second watch gets notifications.
            talk.hear().await;
            talk.hear().await;
            talk.said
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
    let server = Server::start().await;
    let mut talk = Talk::begin(server.url("")).await;
    talk.create(of("a")).await;
    let (requests, _) = mpsc::channel(1);
    talk.requests = requests;
    talk.put("a", "1").await;
    talk.hear().await;
    let mut answers = talk.answers;
    let end = tokio::spawn(async move { answers.next().await.unwrap().unwrap_err() });
    server.stop().await;
    let end = end.await.unwrap();
    // If the node had waited for the watch, it would have cut it off, without this message.
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: server stopped")
    );
}

#[tokio::test]
async fn at_shutdown_unrequested_progress_goes_only_to_watches_that_could_not_resume() {
    let server = Server::start().await;
    let mut talk = Talk::begin(server.url("")).await;
    talk.create(of("idle")).await;
    talk.create(of("changed")).await;
    talk.put("changed", "1").await;
    talk.hear().await;
    talk.put("other", "1").await;
    // The second watch would resume at exactly this revision.
    talk.compact(2).await;
    talk.create(of("new")).await;
    talk.put("other", "2").await;
    let began = talk.began;
    let responses = tokio::spawn(talk.answers.collect::<Vec<_>>());
    server.stop().await;
    let responses = responses.await.unwrap().into_iter().flatten();
    let progress: Vec<_> = responses
        .map(|response| (response.watch_id, response.header.unwrap().revision - began))
        .collect();
    assert_eq!(progress, [(0, 3)]);
}

#[tokio::test]
async fn at_shutdown_progress_that_a_client_already_has_is_not_repeated() {
    let server = Server::start().await;
    let mut talk = Talk::begin(server.url("")).await;
    talk.create(of("idle")).await;
    talk.put("other", "1").await;
    talk.put("other", "2").await;
    talk.compact(2).await;
    talk.progress().await;
    talk.hear().await;

    let responses = tokio::spawn(talk.answers.collect::<Vec<_>>());
    server.stop().await;
    assert_eq!(responses.await.unwrap().into_iter().flatten().count(), 0);
}

#[tokio::test]
async fn without_a_leader_watches_that_require_one_are_refused_and_others_stay_open() {
    let server = Server::start_without_quorum().await;
    let watch = |needs_leader: bool| {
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
    let (refused, _) = watch(true).await;
    let refused = refused.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unavailable, "etcdserver: no leader")
    );
    let (answers, requests) = watch(false).await;
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(of("a"))),
    };
    requests.send(create).await.unwrap();
    let mut answers = answers.unwrap().into_inner();
    let created = answers.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled);
    // The simulation checks that the watch outlasts the outage. Here, only the shutdown ends it.
    server.stop().await;
    assert_eq!(
        answers.message().await.unwrap_err().message(),
        "etcdserver: server stopped"
    );
}

#[tokio::test]
async fn a_client_that_never_reads_does_not_block_others() {
    let server = Server::start().await;
    let mut talk = Talk::begin(server.url("")).await;
    talk.create(everything()).await;
    let mut reader = Talk::begin(server.url("")).await;
    reader.create(everything()).await;
    // More data than fits into all windows and buffers on the way.
    let writes = 12 * 8;
    for n in 0..writes {
        let value = vec![b'0' + (n % 10) as u8; 256 << 10];
        reader.kv.put(put("a", value)).await.unwrap();
        let answer = reader.answer().await;
        assert_eq!(answer.events.len(), 1);
    }
    let stats = server.node.hub().stats();
    assert!(
        stats.fell_behind > 0 && stats.waiting_bytes < 2 << 20,
        "{stats:?}"
    );
    // The client still receives everything that it has not read.
    let mut heard = 0;
    while heard < writes {
        let answer = talk.answer().await;
        for event in answer
            .events
            .iter()
            .filter(|event| event.kv.as_ref().unwrap().key == "a")
        {
            assert_eq!(
                event.kv.as_ref().unwrap().value[0],
                b'0' + (heard % 10) as u8
            );
            heard += 1;
        }
    }
    until("all is caught up", || server.node.hub().stats().behind == 0).await;
    drop((talk, reader));
    until("nothing is left", || server.node.hub().stats().watches == 0).await;
    server.stop().await;
}

/// The limit for a million watches works the same way.
#[tokio::test]
async fn more_watches_than_a_stream_may_have_are_refused_one_by_one() {
    const BEYOND: usize = 2000;
    let server = Server::start().await;
    let channel = Endpoint::from_shared(server.url(""))
        .unwrap()
        .connect_lazy();
    let create = || WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(of("a"))),
    };
    let requests = stream::iter((0..FEED_WATCHES_MAX + BEYOND).map(move |_| create()))
        .chain(stream::pending());
    let answers = WatchClient::new(channel)
        .watch(requests)
        .await
        .unwrap()
        .into_inner();
    let mut answers = answers.map(Result::unwrap);
    let created: Vec<WatchResponse> = answers
        .by_ref()
        .take(FEED_WATCHES_MAX + BEYOND)
        .collect()
        .await;
    let (taken, refused) = created.split_at(FEED_WATCHES_MAX);
    assert!(
        taken
            .iter()
            .all(|answer| answer.created && !answer.canceled)
    );
    for answer in refused {
        assert!(answer.created && answer.canceled);
        assert_eq!(
            (answer.watch_id, answer.cancel_reason.as_str()),
            (-1, "etcdserver: too many requests")
        );
    }
    // The node keeps working, and so does the stream, which gets an event for each of its watches.
    let mut other = Talk::begin(server.url("")).await;
    other.create(of("a")).await;
    other.put("a", "1").await;
    assert_eq!(other.answer().await.events.len(), 1);
    let heard: Vec<WatchResponse> = answers.take(FEED_WATCHES_MAX).collect().await;
    assert!(heard.iter().all(|answer| answer.events.len() == 1));
    server.stop().await;
}
