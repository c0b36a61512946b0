//! The console of `quorate demo`, in a real browser. With `QUORATE_SCREENSHOTS=DIR`, the tests also
//! save pictures of it: `scripts/screenshots` does that for the documentation.
//!
//! The console is the web UI of a cluster, and the *tour* is its interactive tutorial.

mod live;
mod restricted;
mod selection;
mod tour;
mod undo;
mod values;

use std::path::PathBuf;

use kv_client::{Client, Config, Credentials};
use kv_proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
    alarm_request::AlarmAction, request_op::Request as Op,
};
use quorate_browser::Browser;
use quorate_harness::{DEADLINE, Launcher, eventually, put, put_request, reserve_ports};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::demo::{Demo, PORT_COUNT};

const WITH_TOUR: bool = true;
const WITHOUT_TOUR: bool = false;
const WITH_SCRIPTS: bool = true;

const SCREENSHOT_WIDTH: u32 = 1280;
const SCREENSHOT_HEIGHT: u32 = 1060;
/// Keys in the test of a large folder, unless `QUORATE_CONSOLE_KEYS` says otherwise. With
/// 1,000,000, the test takes minutes.
const DEFAULT_KEY_COUNT: usize = 5_000;
const KEYS_PER_TXN: usize = 128;
/// With a single writer, a million keys would take too long.
const CONCURRENT_WRITERS: usize = 8;
/// How often the page is drawn to measure how long that takes.
const FRAME_COUNT: u32 = 100;
/// Pads each cluster report that the page receives to seven nodes. It also saves the function that
/// the page calls every second to draw itself, as `window.draw`.
const FAKE_SEVEN_NODES: &str = "
    const [parse, repeat] = [JSON.parse, setInterval];
    JSON.parse = (text) => {
        const value = parse(text);
        if (value?.cluster_id) {
            const [first] = value.members;
            for (let at = value.members.length; at < 7; at++) value.members.push({ ...first, id: `${at}`, name: `n${at + 1}`, role: 'voter' });
            // A node that was just asked for reports may not have heard from all others yet.
            window.members = value.members.every(({ node }) => node) ? value.members : [];
        }
        return value;
    };
    setInterval = (run, ms) => {
        if (ms === 1000) window.draw = run;
        return repeat(run, ms);
    };";
/// Draws the page `FRAMES` times with changing figures, and returns whether its text has changed.
const DRAW_FRAMES: &str = "return new Promise((done) => setTimeout(() => {
        const shown = () => document.querySelector('.members').textContent;
        const before = shown();
        for (let frame = 0; frame < FRAMES; frame++) {
            for (const member of window.members) {
                member.round_trip_us += 10;
                member.node.log.last += 100;
                member.node.keys += 1;
            }
            window.draw();
        }
        done(shown() !== before);
    }))";

/// The queues of locks are always empty, as if each lock had been released just before its queue is
/// loaded. Counts how often that happens.
const FAKE_RELEASED_LOCKS: &str = "
    const ask = window.fetch;
    window.released = 0;
    window.fetch = (path, options) => {
        if (path !== '/v3/kv/range') return ask(path, options);
        window.released++;
        return Promise.resolve(Response.json({ header: { revision: '1' } }));
    };";

/// Counts how often the page requests the usage report, which names the busiest clients.
const COUNT_USAGE_REQUESTS: &str = "
    const send = window.fetch;
    window.askedForUsage = 0;
    window.fetch = (path, options) => {
        if (path === '/v1/cluster/usage') window.askedForUsage++;
        return send(path, options);
    };";

/// The names in the tables of a page.
const ROW_NAMES_SCRIPT: &str =
    "return [...document.querySelectorAll('tbody td:first-child')].map((cell) => cell.textContent)";
/// The label or the text of the element with the focus.
const FOCUSED_LABEL_SCRIPT: &str =
    "return document.activeElement.ariaLabel ?? document.activeElement.textContent";
/// WebDriver's codes for keys of the keyboard.
const ARROW_UP: &str = "\u{e013}";
const ESCAPE: &str = "\u{e00c}";

/// A demo with an open console.
struct ConsoleFixture {
    demo: Demo,
    browser: Browser,
    _dir: tempfile::TempDir,
}

impl ConsoleFixture {
    /// Starts a demo and opens its console. The tour also starts a background load.
    async fn open(with_tour: bool) -> ConsoleFixture {
        ConsoleFixture::open_with_flags(with_tour, &["--ephemeral", "--no-web-apps"]).await
    }

    async fn open_with_flags(with_tour: bool, flags: &[&str]) -> ConsoleFixture {
        let dir = tempfile::tempdir().unwrap();
        let mut demo = Demo::start(dir.path(), reserve_ports(PORT_COUNT), flags);
        let line = demo.wait_for_line(&["see the cluster"]).await;
        demo.wait_for_line(&["Ctrl-C"]).await;

        let browser = Browser::open(SCREENSHOT_WIDTH, WITH_SCRIPTS).await;
        let address = line.split_whitespace().last().unwrap();
        // The fragment of the printed address starts the tour.
        let plain_address = address.split('#').next().unwrap();
        browser
            .go(if with_tour { address } else { plain_address })
            .await;
        browser.wait_for_text("can lose 1 node").await;

        ConsoleFixture {
            demo,
            browser,
            _dir: dir,
        }
    }

    fn url(&self, page: &str) -> String {
        format!("http://127.0.0.1:{}/console/#/{page}", self.demo.base_port)
    }

    fn client(&self) -> Client {
        self.client_with_credentials(None)
    }

    fn client_with_credentials(&self, credentials: Option<Credentials>) -> Client {
        let mut config = Config::new([format!("127.0.0.1:{}", self.demo.base_port)]);
        // With a million keys, some requests have to wait for the disk.
        config.request_timeout = DEADLINE;
        config.credentials = credentials;
        Client::new(config).unwrap()
    }

    /// Waits until the page shows a leader, and returns its name. On a busy machine, there can be
    /// an election at any time.
    async fn wait_for_leader(&self) -> String {
        let no_old_leader = "";
        self.wait_for_new_leader(no_old_leader).await
    }

    /// Waits until the page shows a leader other than `old`, and returns its name.
    async fn wait_for_new_leader(&self, old: &str) -> String {
        let script = "return document.querySelector('.member.leader h2')?.textContent ?? ''";
        eventually("another leader", || async {
            match self.browser.run(script).await.as_str().unwrap() {
                leader if !leader.is_empty() && leader != old => Ok(leader.to_owned()),
                leader => Err(format!("the page shows {leader:?}")),
            }
        })
        .await
    }

    /// Makes the page record the time at which it first shows a leader other than `old`.
    async fn start_leader_timer(&self, old: &str) {
        let script = "const note = () => {
                const name = document.querySelector('.member.leader h2')?.textContent;
                if (name && name !== 'OLD') window.shownAt ??= Date.now();
            };
            window.timedFrom = Date.now();
            new MutationObserver(note).observe(document.querySelector('.members'), { attributes: true, childList: true, subtree: true });";
        self.browser.run(&script.replace("OLD", old)).await;
    }

    /// How many milliseconds after its election the page showed the leader for which
    /// [`ConsoleFixture::start_leader_timer`] has waited.
    async fn leader_display_delay_ms(&self) -> f64 {
        let script = "const times = [...document.querySelectorAll('.timeline [data-kind=election] time')].map((time) => Date.parse(time.dateTime));
            const elected = times.findLast((time) => time >= window.timedFrom);
            return elected ? window.shownAt - elected : null";
        eventually("the election in the timeline", || async {
            let delay_ms = self.browser.run(script).await;
            delay_ms.as_f64().ok_or_else(|| "there is none".to_owned())
        })
        .await
    }

    /// Waits until `script` returns `expected`.
    async fn wait_for_value(&self, script: &str, expected: Value) {
        eventually("the page", || async {
            match self.browser.run(script).await {
                shown if shown == expected => Ok(()),
                shown => Err(format!("it shows {shown}, not {expected}")),
            }
        })
        .await;
    }

    async fn search(&self, text: &str) {
        type_into(&self.browser, "//input[@type='search']", text).await;
    }

    async fn log_in(&self, name: &str, password: &str) {
        log_in(&self.browser, name, password).await;
    }

    async fn stop(mut self) {
        self.demo.signal(Signal::INT);
        assert!(self.demo.wait_for_exit().await.success());
    }
}

/// Waits for the element with this XPath, and clicks it.
async fn click(browser: &Browser, xpath: &str) {
    browser.act(xpath, "click", json!({})).await;
}

/// Waits for the element with this XPath, and types a text into it.
pub(crate) async fn type_into(browser: &Browser, xpath: &str, text: &str) {
    browser.act(xpath, "value", json!({ "text": text })).await;
}

async fn log_in(browser: &Browser, name: &str, password: &str) {
    for (field, text) in [("name", name), ("password", password)] {
        let path = format!("//dialog//input[@name='{field}']");
        type_into(browser, &path, text).await;
    }
    let button = "//dialog//button[.='Log in']";
    click(browser, button).await;
}

/// Saves pictures in light and dark mode, if `QUORATE_SCREENSHOTS` is set.
async fn save_screenshot(browser: &Browser, name: &str) {
    let Some(dir) = std::env::var_os("QUORATE_SCREENSHOTS").map(PathBuf::from) else {
        return;
    };

    browser.resize(SCREENSHOT_WIDTH, SCREENSHOT_HEIGHT).await;
    for (mode, is_dark) in [("light", false), ("dark", true)] {
        browser.set_dark_mode(is_dark).await;
        browser
            .save_screenshot(&dir.join(format!("{name}-{mode}.png")))
            .await;
    }
}

/// A user kills the leader with a click, follows the tour, and cuts a node off.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_and_a_partition_can_be_watched() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open_with_flags(WITH_TOUR, &["--ephemeral"]).await;
    let browser = &console.browser;
    browser.press("Next").await;

    let old_leader = console.wait_for_leader().await;
    console.start_leader_timer(&old_leader).await;
    browser.press(&format!("Kill: {old_leader}")).await;
    let new_leader = console.wait_for_new_leader(&old_leader).await;
    let after_ms = console.leader_display_delay_ms().await;
    println!("the page showed the new leader {after_ms} ms after its election");
    browser
        .wait_for_text(&format!("{new_leader} got the votes of a majority"))
        .await;

    browser.run("scrollTo(0, document.body.scrollHeight)").await;
    browser.press("Back to the tour ↑").await;
    browser
        .wait_for_text(&format!("{old_leader} has not responded for"))
        .await;
    browser.wait_for_text("Press Start on its card").await;
    browser
        .wait_for_text("1 fault injected: no lost writes or incorrect reads so far")
        .await;
    browser.run("scrollTo(0, 0)").await;
    save_screenshot(browser, "console").await;

    browser.press("Next").await;
    browser.press(&format!("Start: {old_leader}")).await;
    browser
        .wait_for_text("It asked the leader for everything that it had missed")
        .await;

    browser.press("Write a test key").await;
    browser.wait_for_text("committed by a majority").await;
    // The demo's console is behind its balancer.
    browser.wait_for_text("balancer request forwarded").await;
    assert_partition_is_shown(&console).await;
    assert_quorum_loss_is_shown(&console).await;

    browser.press("Slow disk: n1").await;
    browser
        .wait_for_text("Slow disk: each write to it takes")
        .await;
    browser.press("Stop slowing the disk: n1").await;
    console.stop().await;
}

async fn assert_partition_is_shown(console: &ConsoleFixture) {
    let browser = &console.browser;

    // The others elect a new leader, and the old one knows that it does not lead any more.
    let isolated = console.wait_for_leader().await;
    browser.press(&format!("Cut off: {isolated}")).await;
    console.wait_for_new_leader(&isolated).await;
    // Node N of the demo serves clients on the base port plus 10 × N.
    let number: u16 = isolated.trim_start_matches('n').parse().unwrap();
    let isolated_browser = Browser::open(SCREENSHOT_WIDTH, WITH_SCRIPTS).await;
    isolated_browser
        .go(&format!(
            "http://127.0.0.1:{}/",
            console.demo.base_port + 10 * number
        ))
        .await;
    isolated_browser
        .wait_for_text("No leader: 1 of 3 voters responds, but 2 are needed")
        .await;

    // The isolated node responds only to the serializable read, and returns the old value.
    browser.press("Compare reads").await;
    browser.wait_for_text(&format!("{isolated}no answer")).await;
    let row_script = format!(
        "return [...document.querySelectorAll('.lesson tr')].find((row) => row.textContent.startsWith('{isolated}')).textContent"
    );
    let row = browser.run(&row_script).await;
    assert!(row.as_str().unwrap().ends_with(" old"), "{row}");

    browser.press(&format!("Reconnect: {isolated}")).await;
    isolated_browser.wait_for_text("can lose 1 node").await;
    isolated_browser.press("Write a test key").await;
    isolated_browser
        .wait_for_text("request forwarded to the leader")
        .await;
    browser
        .wait_for_text("2 faults injected: no lost writes or incorrect reads so far")
        .await;
}

async fn assert_quorum_loss_is_shown(console: &ConsoleFixture) {
    let browser = &console.browser;

    // Without a majority, the page cannot tell whether a value is current.
    for name in ["n1", "n2"] {
        browser.press(&format!("Kill: {name}")).await;
    }
    browser
        .wait_for_text("No leader: 1 of 3 voters responds")
        .await;
    let labels_script = "return ['.dot .small', '.badge'].map((part) => [...document.querySelectorAll(part)].map((word) => word.textContent).join())";
    let expected = "unreachable,unreachable,no leader";
    assert_eq!(
        browser.run(labels_script).await,
        json!([expected, expected])
    );
    browser
        .wait_for_text("No write has been acknowledged for")
        .await;

    browser.press("Compare reads").await;
    browser.wait_for_text("it is unknown whether").await;
    browser.press("Add a node").await;
    browser.wait_for_text("A node cannot be added now").await;
    browser.press("Backups").await;
    browser
        .wait_for_text("Until there is a leader, nothing can be changed")
        .await;
    browser.press("Save a backup").await;
    browser.wait_for_text("Nothing was saved").await;
    browser.press("Save what this node has").await;
    browser
        .wait_for_text("n3 is not known to be up to date")
        .await;
    browser.press("Cluster").await;

    // The balancer's stats page, on the base port plus 2, has the reason too. The harness's
    // `Browser` is only an HTTP client.
    let stats =
        quorate_harness::Browser::new(format!("http://127.0.0.1:{}", console.demo.base_port + 2));
    eventually("the failed check", || async {
        let (_, page) = stats.page("/").await?;
        page.contains("[-]leader failed").then_some(()).ok_or(page)
    })
    .await;

    browser.press("Start: n1").await;
    browser
        .wait_for_text("2 of 3 voters respond: cannot lose another node")
        .await;
}

/// A node that hangs closes no connection. If it serves the page, the page must find another one
/// without help.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_fails_over_from_a_hung_node() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITH_TOUR).await;
    let browser = &console.browser;
    let serving_node_script =
        "return document.querySelector('.state').textContent.match(/as seen by (n.)/)[1]";
    let first_node = browser.run(serving_node_script).await;

    browser
        .press(&format!("Pause: {}", first_node.as_str().unwrap()))
        .await;
    let paused_at = std::time::Instant::now();

    eventually("a report from another node", || async {
        match browser.run(serving_node_script).await {
            node if node == first_node => Err(format!("the page still shows the report of {node}")),
            _ => Ok(()),
        }
    })
    .await;
    println!(
        "the page found another node after {:?}",
        paused_at.elapsed()
    );
    console.stop().await;
}

/// A user takes the whole tour in a small window. The buttons that a step needs are beside its
/// text.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tour_needs_no_scrolling_and_stays_finished() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITH_TOUR).await;
    let browser = &console.browser;
    browser.resize(1280, 800).await;
    browser.press("Next").await;
    let leader = console.wait_for_leader().await;

    for (buttons, expected) in [
        (
            vec![format!("Kill {leader}")],
            "got the votes of a majority",
        ),
        (
            vec![format!("Start {leader}")],
            "It asked the leader for everything",
        ),
        (
            vec!["Kill n1".to_owned(), "Kill n2".to_owned()],
            "Without a majority, also called a quorum, no leader can be elected",
        ),
    ] {
        for button in buttons {
            browser.press(&button).await;
        }
        browser.wait_for_text(expected).await;
        browser.press("Next").await;
    }

    browser.press("Start n1").await;
    browser.press("Start n2").await;
    // This selects the tour's button, which names the current leader. Those on the cards do not.
    let cut_off = "//button[starts-with(., 'Cut off n')]";
    click(browser, cut_off).await;
    browser
        .wait_for_text("is the new leader. Press Compare reads")
        .await;
    browser.press("Compare reads").await;
    browser.wait_for_text("The old leader still runs").await;
    browser.wait_for_text("No write was acknowledged for").await;

    // The text still explains what the nodes answered.
    let reconnect = "//button[starts-with(., 'Reconnect n')]";
    click(browser, reconnect).await;
    browser.wait_for_text("can lose 1 node").await;
    let is_shown_script = "return document.querySelector('.lesson table') !== null";
    assert_eq!(browser.run(is_shown_script).await, json!(true));
    assert_eq!(browser.run("return scrollY").await, json!(0));

    browser.press("Finish").await;
    browser.press("Keys").await;
    browser.wait_for_text("all keys").await;
    browser.press("Cluster").await;
    browser.wait_for_text("Tour complete").await;

    // A node in the picture leads to its card, also from the keyboard.
    browser
        .run("document.querySelector('.picture a').focus()")
        .await;
    browser.type_keys(quorate_browser::ENTER).await;
    let is_card_script = "return document.activeElement.matches('.member')";
    assert_eq!(browser.run(is_card_script).await, json!(true));

    browser.press("Add a node").await;
    browser
        .wait_for_text("n4 is a learner: it replicates data but does not vote, so it adds no fault tolerance. Add another node")
        .await;
    console.stop().await;
}

/// The page draws the latest figures, and its charts must not invent what was not measured. The
/// page may stay open all day, so the test also prints the processor time of drawing it once, which
/// is about 0.5 ms on an idle machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seven_nodes_are_drawn_and_charts_have_gaps() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    browser.add_init_script(FAKE_SEVEN_NODES).await;
    // Leave the console first, so that the next navigation reloads it.
    browser.go("about:blank").await;
    browser.go(&console.url("")).await;
    eventually("a report of seven nodes", || async {
        match browser.run("return window.members?.length").await {
            count if count == json!(7) => Ok(()),
            count => Err(format!("{count} nodes")),
        }
    })
    .await;

    let before_ms = browser.script_cpu_time_ms().await;
    let is_drawn = browser
        .run(&DRAW_FRAMES.replace("FRAMES", &FRAME_COUNT.to_string()))
        .await;
    let frame_ms = (browser.script_cpu_time_ms().await - before_ms) / f64::from(FRAME_COUNT);
    println!("drawing seven nodes takes {frame_ms:.2} ms");
    assert_eq!(is_drawn, json!(true), "the page shows old figures");

    // No figures were measured for 16 s, so the SVG path of the chart must have two closed parts,
    // each from `M` to `Z`.
    let outline_script =
        "const history = [[0, 1], [2000, 2], [18000, 1], [20000, 0]].map(([at, writes]) => ({ at, writes }));
        return import('./charts.js').then(({ outline }) => outline(history, 'writes', { top: 2, minutes: 2, now: 20000 }))";
    let expected =
        "M250.0 70L250.0 35.0L255.0 0.0L255.0 70ZM295.0 70L295.0 35.0L300.0 70.0L300.0 70Z";
    assert_eq!(browser.run(outline_script).await, json!(expected));
    console.stop().await;
}

/// Writes `count` keys like `many/0000042/x`, so that each is in its own folder.
async fn write_keys_in_folders(client: &Client, count: usize) {
    let mut writers = JoinSet::new();
    for writer in 0..CONCURRENT_WRITERS {
        let client = client.clone();
        writers.spawn(async move {
            // The writers take turns with the batches of keys.
            for first in (writer * KEYS_PER_TXN..count).step_by(CONCURRENT_WRITERS * KEYS_PER_TXN) {
                let keys = first..(first + KEYS_PER_TXN).min(count);
                let txn = TxnRequest {
                    success: keys
                        .map(|number| RequestOp {
                            request: Some(Op::RequestPut(put_request(
                                format!("many/{number:07}/x"),
                                "1",
                            ))),
                        })
                        .collect(),
                    ..TxnRequest::default()
                };
                client.txn(txn).await.unwrap();
            }
        });
    }
    writers.join_all().await;
}

/// Markup in keys and values is shown as text, and a large folder is listed in parts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_can_be_browsed_and_changed() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let client = console.client();
    check_key_browsing(&console, &client).await;
    check_name_search(&console, &client).await;
    check_key_editing(&console.browser, &client).await;
    check_key_history(&console, &client).await;
    console.stop().await;
}

async fn check_key_browsing(console: &ConsoleFixture, client: &Client) {
    let browser = &console.browser;
    for number in 0..50 {
        let markup = format!("<img src=x onerror=document.title='{number}'>\"'&lt;");
        put(client, format!("markup/{markup}"), markup)
            .await
            .unwrap();
    }
    let count = std::env::var("QUORATE_CONSOLE_KEYS")
        .map_or(DEFAULT_KEY_COUNT, |count| count.parse().unwrap());
    write_keys_in_folders(client, count).await;

    browser.go(&console.url("keys")).await;
    browser.press("markup/").await;
    browser.wait_for_text("onerror=").await;
    let images = browser
        .run("return [document.querySelectorAll('main img').length, document.title]")
        .await;
    assert_eq!(
        images,
        json!([0, "Keys · Quorate"]),
        "markup was interpreted"
    );

    browser.press("all keys").await;
    browser.press("many/").await;
    browser.press("Load more").await;
    // The page loads 200 rows at a time, so this one is in the second part.
    browser.wait_for_text(&format!("{:07}/", 250)).await;

    // A key with the name of its folder, and two that are not text.
    for key in [&b"dir/"[..], b"dir/a", b"\xfe", b"\xff"] {
        put(client, key, "").await.unwrap();
    }
    browser.go(&console.url("keys/dir/")).await;
    browser.wait_for_text("(empty name)").await;
    browser.press("all keys").await;
    browser.wait_for_text("markup/").await;

    let rows = browser
        .run("return [...document.querySelectorAll('.tree li')].map((row) => row.textContent)")
        .await;
    let rows: Vec<_> = rows
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|row| row.as_str())
        .collect();
    for (name, count) in [("dir/", 1), ("\\xfe", 1), ("\\xff", 1), ("(empty name)", 0)] {
        assert_eq!(
            rows.iter().filter(|row| **row == name).count(),
            count,
            "{name}: {rows:?}"
        );
    }
    browser.press("dir/").await;
}

/// Needs the keys of [`check_key_browsing`].
async fn check_name_search(console: &ConsoleFixture, client: &Client) {
    let browser = &console.browser;
    // The keys in `many/` lie between these two, and take several requests.
    for key in ["app/db/password", "web/<b>Password"] {
        put(client, key, "hunter2").await.unwrap();
    }

    browser.go(&console.url("keys")).await;
    browser.wait_for_element("//a[.='app/']").await;
    console.search("password").await;
    browser.press("Search anywhere in the names").await;
    browser.press("app/db/password").await;
    browser.wait_for_element("//pre[.='hunter2']").await;
    // With `QUORATE_CONSOLE_KEYS`, the search may pause before the second key.
    if std::env::var_os("QUORATE_CONSOLE_KEYS").is_none() {
        browser.press("web/<b>Password").await;
    }

    // In a folder, only its keys are searched. The search continues where it has paused.
    browser.go(&console.url("keys/many/")).await;
    browser.wait_for_element("//a[.='0000000/']").await;
    console.search("x").await;
    browser.press("Search anywhere in the names").await;
    browser.wait_for_text("Found 200 in the first 200").await;
    browser.press("Search further").await;
    browser
        .wait_for_element("//section[@class='names']//li[400][.='0000399/x']")
        .await;
}

async fn check_key_editing(browser: &Browser, client: &Client) {
    put(client, "greeting", "hello").await.unwrap();
    browser.press("all keys").await;
    browser.press("greeting").await;
    browser.press("Edit").await;
    browser.press("Allow changes").await;
    browser.act("//dialog//textarea", "clear", json!({})).await;
    type_into(browser, "//dialog//textarea", "goodbye").await;
    browser.press("Write").await;
    browser.wait_for_text("written 2 times").await;
    browser.wait_for_text("old: hello").await;
    browser.wait_for_text("new: goodbye").await;
    save_screenshot(browser, "keys").await;

    // Another client writes the key while it is being edited.
    browser.press("Edit").await;
    put(client, "greeting", "again").await.unwrap();
    browser.press("Write").await;
    browser
        .wait_for_text("Another client has modified this key")
        .await;
    browser.press("Close").await;
    browser.wait_for_text("new: again").await;
    browser.press("Write").await;
    browser.wait_for_text("written 4 times").await;

    // The live view shows only changes to keys that begin with the search text.
    type_into(browser, "//input[@type='search']", "gree").await;
    click(browser, "//label[normalize-space()='Live']").await;
    browser
        .wait_for_text("Waiting for changes to keys that begin with gree")
        .await;

    // The page does not say when its watch has begun, so the write is repeated.
    let is_listed_script = "return /written greeting revision [0-9,]+, seen at [0-9]/.test(document.querySelector('.changes').textContent)";
    eventually("the change", || async {
        put(client, "greeting", "once more").await.unwrap();
        if browser.run(is_listed_script).await == json!(true) {
            Ok(())
        } else {
            Err("the page does not show it".to_owned())
        }
    })
    .await;
    click(browser, "//label[normalize-space()='Live']").await;
}

async fn check_key_history(console: &ConsoleFixture, client: &Client) {
    let browser = &console.browser;

    // The history includes deletions and what was before them.
    for value in ["<b>red</b>", "green"] {
        put(client, "color", value).await.unwrap();
        let request = DeleteRangeRequest {
            key: "color".into(),
            ..DeleteRangeRequest::default()
        };
        client.delete_range(request).await.unwrap();
    }

    // Keys that a program has deleted take up one line.
    for number in 0..3 {
        put(client, format!("jobs/{number}"), "").await.unwrap();
    }
    let jobs = DeleteRangeRequest {
        key: "jobs/".into(),
        range_end: "jobs0".into(),
        ..DeleteRangeRequest::default()
    };
    client.delete_range(jobs).await.unwrap();

    browser.go(&console.url("keys/")).await;
    browser.press("Deleted keys").await;
    click(browser, "//summary[starts-with(., 'jobs/ 3 deleted keys')]").await;
    browser
        .wait_for_element(
            "//summary/following::button[starts-with(normalize-space(), '2 deleted at revision')]",
        )
        .await;

    let deleted = "//section//button[starts-with(normalize-space(), 'color deleted')]";
    click(browser, deleted).await;
    browser.wait_for_text("No earlier revisions.").await;
    let history_script = "return [...document.querySelectorAll('.revisions li')].map((item) => \
        [item.querySelector('h3 span').textContent, item.querySelector('.diff')?.textContent])";
    eventually("the whole history", || async {
        let expected = [
            ["deleted", "old: green\n"],
            ["created again", "new: green\n"],
            ["deleted", "old: <b>red</b>\n"],
            ["created", "new: <b>red</b>\n"],
        ];
        match browser.run(history_script).await {
            shown if shown == json!(expected) => Ok(()),
            shown => Err(shown.to_string()),
        }
    })
    .await;

    // The history lasts until it is compacted, which the page reports.
    let written_revision = put(client, "color", "blue").await.unwrap();
    let request = CompactionRequest {
        revision: written_revision,
        physical: true,
    };
    client.compact(request).await.unwrap();
    browser.press("all keys").await;
    browser.press("color").await;
    browser.wait_for_text("new: blue").await;
    browser.wait_for_text("have been compacted").await;
    assert_eq!(
        browser.run(history_script).await,
        json!([["created", "new: blue\n"]])
    );
}

/// A folder that was deleted by mistake comes back after a preview, and so does an old value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_folder_and_an_old_value_can_be_restored() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    let client = console.client();
    write_keys_in_folders(&client, 300).await;
    let delete_all = DeleteRangeRequest {
        key: "many/".into(),
        range_end: "many0".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = client.delete_range(delete_all).await.unwrap();
    let revision_before_deletion = deleted.header.unwrap().revision - 1;

    browser.go(&console.url("keys")).await;
    browser.press("Deleted keys").await;
    browser.press("Restore many/").await;
    browser.press("Allow changes").await;
    browser.wait_for_text("This restores 300 keys.").await;
    browser.wait_for_text("200 more are not shown.").await;
    let command = format!(" revert many/ --prefix --to {revision_before_deletion}");
    browser.wait_for_text(&command).await;
    let confirm_button = "//dialog//button[.='Restore']";
    click(browser, confirm_button).await;
    browser.wait_for_element("//a[.='many/']").await;

    put(&client, "many/0000299/x", "2").await.unwrap();
    browser.go(&console.url("keys/many/0000299/x")).await;
    let restore_button = "//ol[@class='revisions']//button[.='Restore']";
    click(browser, restore_button).await;
    browser.wait_for_text("This changes 1 key.").await;
    click(browser, confirm_button).await;
    browser
        .wait_for_element("//div[@class='viewer']/pre[.='1']")
        .await;

    check_folder_deletion(&console, &client).await;
    console.stop().await;
}

/// Deletes the folder `many/`, which must have 300 keys, and undoes that.
async fn check_folder_deletion(console: &ConsoleFixture, client: &Client) {
    let browser = &console.browser;
    // These keys are just outside the folder.
    for key in ["many", "many0"] {
        put(client, key, "").await.unwrap();
    }

    browser.go(&console.url("keys")).await;
    browser
        .wait_for_element("//header[h2='History of all keys'][not(.//button='Delete folder')]")
        .await;

    // A key that was not counted is not deleted.
    browser.go(&console.url("keys/many/")).await;
    browser.press("Delete folder").await;
    browser.wait_for_text(" del many/ --prefix").await;
    put(client, "many/late", "").await.unwrap();
    browser.press("Delete 300 keys").await;
    browser.wait_for_text("Nothing was deleted.").await;
    browser.press("Close").await;

    browser.press("Delete folder").await;
    browser.press("Delete 301 keys").await;

    let deletion = "//ol[@class='revisions']/li[1][contains(., 'deleted 301 keys')]";
    click(browser, &format!("{deletion}//button[.='Undo']")).await;
    browser.wait_for_text("This restores 301 keys.").await;
    click(browser, "//dialog//button[.='Undo']").await;
    browser
        .wait_for_element("//ol[@class='revisions']/li[1][contains(., 'created 301 keys')]")
        .await;
}

/// Enables authentication. The administrators get the role root, and all users the password
/// `secret`.
async fn enable_auth(client: &Client, administrators: &[&str], others: &[&str]) {
    for name in administrators.iter().chain(others) {
        let add = AuthUserAddRequest {
            name: (*name).to_owned(),
            password: "secret".to_owned(),
            ..AuthUserAddRequest::default()
        };
        client.user_add(add).await.unwrap();
    }

    for name in administrators {
        let user = (*name).to_owned();
        let role = "root".to_owned();
        client
            .user_grant_role(AuthUserGrantRoleRequest { user, role })
            .await
            .unwrap();
    }

    client.auth_enable().await.unwrap();
}

/// One user deletes a large folder. Another finds out who and when, and undoes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_shows_its_author_and_time_and_can_be_undone() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    write_keys_in_folders(&console.client(), 10_000).await;
    // Markup in a user name must be shown as text.
    let name = "<i>ada";
    enable_auth(&console.client(), &["root", name], &[]).await;
    let ada = console.client_with_credentials(Some(Credentials::new(name, Some("secret"))));

    let delete_all = DeleteRangeRequest {
        key: "many/".into(),
        range_end: "many0".into(),
        ..DeleteRangeRequest::default()
    };
    let revision = ada
        .delete_range(delete_all)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;

    // Leave the console first, so that the next navigation reloads it.
    browser.go("about:blank").await;
    browser.go(&console.url("keys")).await;
    console.log_in("root", "secret").await;
    browser.press("Deleted keys").await;
    browser.press("History of many/").await;
    browser.wait_for_element("//h2[.='History of many/']").await;

    let newest_revision = "//ol[@class='revisions']/li[1]";
    for text in [
        "deleted 10,000 keys",
        "<i>ada from 127.0.0.1",
        "0000000/x",
        "and 9,997 more",
    ] {
        browser
            .wait_for_element(&format!("{newest_revision}[contains(., '{text}')]"))
            .await;
    }

    let age_script =
        "return Date.now() - Date.parse(document.querySelector('.revisions time').dateTime)";
    let age_ms = browser.run(age_script).await.as_f64().unwrap();
    assert!(age_ms.abs() < 600_000.0, "deleted {age_ms} ms ago");

    click(browser, &format!("{newest_revision}//button[.='Undo']")).await;
    browser.press("Allow changes").await;
    browser.wait_for_text("This restores 10,000 keys.").await;
    browser.wait_for_text(&format!(" undo {revision}")).await;
    click(browser, "//dialog//button[.='Undo']").await;
    browser.wait_for_element("//a[.='many/']").await;
    browser
        .wait_for_element(&format!(
            "{newest_revision}[contains(., 'created 10,000 keys')]//strong[.='root']"
        ))
        .await;

    // The history of a single key shows the authors too.
    browser.press("0000000/x").await;
    let authors_script = "return [...document.querySelectorAll('.revisions .author')].map((name) => name.textContent)";
    console
        .wait_for_value(authors_script, json!(["root", name, "anonymous"]))
        .await;
    console.stop().await;
}

/// Administrators see which clients cause the most load. For other users the page does not request
/// that report, because each refusal would add a line to the audit log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_see_who_loads_the_store() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    write_keys_in_folders(&console.client(), 300).await;
    enable_auth(&console.client(), &["root", "ada"], &["bob"]).await;
    let ada = console.client_with_credentials(Some(Credentials::new("ada", Some("secret"))));

    browser.add_init_script(COUNT_USAGE_REQUESTS).await;
    // Leave the console first, so that the next navigation reloads it.
    browser.go("about:blank").await;
    browser.go(&console.url("clients")).await;
    console.log_in("root", "secret").await;
    browser
        .wait_for_element(
            "//ul[@aria-label='Largest prefixes']/li[a='many/'][contains(., '300 keys')]",
        )
        .await;

    let is_listed_script = "return [['users', 'ada'], ['addresses', '127.0.0.1'], ['prefixes', 'busy/']].every(([list, name]) => \
        document.querySelector(`[aria-label='Top ${list}']`).innerText.includes(name))";
    // The lists cover only the last second, so the write is repeated.
    eventually("the writer", || async {
        put(&ada, "busy/key", "").await.unwrap();
        if browser.run(is_listed_script).await == json!(true) {
            Ok(())
        } else {
            Err("the page does not show it".to_owned())
        }
    })
    .await;

    browser.press("Log out").await;
    console.log_in("bob", "secret").await;
    browser.wait_for_text("Requires the root role").await;
    let usage_script = "return [window.askedForUsage, document.querySelector('.usage').hidden]";
    assert_eq!(browser.run(usage_script).await, json!([0, true]));
    console.stop().await;
}

/// Tables show a limited number of rows, the search finds the rest, and menus work by keyboard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_have_a_search_and_menus() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    let client = console.client();
    for number in 0..120 {
        let name = format!("team-{number:03}");
        client.role_add(AuthRoleAddRequest { name }).await.unwrap();
    }

    browser.go(&console.url("users")).await;
    browser.wait_for_text("20 more are not shown").await;
    // Not all screen readers announce the label of a header that has no text.
    let empty_headers_script =
        "return [...document.querySelectorAll('th')].filter((cell) => !cell.textContent).length";
    assert_eq!(browser.run(empty_headers_script).await, json!(0));

    console.search("M-119").await;
    console
        .wait_for_value(ROW_NAMES_SCRIPT, json!(["team-119"]))
        .await;

    browser.tab_to("Actions for role team-119").await;
    browser.type_keys(quorate_browser::ENTER).await;
    console
        .wait_for_value(FOCUSED_LABEL_SCRIPT, json!("Add a permission"))
        .await;
    browser.type_keys(ESCAPE).await;
    console
        .wait_for_value(FOCUSED_LABEL_SCRIPT, json!("Actions for role team-119"))
        .await;

    browser.type_keys(quorate_browser::ENTER).await;
    browser.type_keys(ARROW_UP).await;
    console
        .wait_for_value(FOCUSED_LABEL_SCRIPT, json!("Delete the role"))
        .await;
    browser.type_keys(quorate_browser::ENTER).await;
    browser.press("Allow changes").await;
    browser.wait_for_text(" role delete team-119").await;
    browser.press("Delete").await;
    browser.wait_for_text("Found 0 of 119 roles").await;

    browser.go(&console.url("members")).await;
    browser.wait_for_text("follower").await;
    console.search("n2").await;
    console
        .wait_for_value(ROW_NAMES_SCRIPT, json!(["n2"]))
        .await;
    console.stop().await;
}

/// Everything that a click changes can also be changed from a shell, and the page says how.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buttons_and_problems_come_with_commands() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    let client = console.client();
    // The first key holds the lock `jobs`. The second has no value, like those of all waiters.
    for name in ["worker-7", ""] {
        let ttl_s = 600;
        let any_id = 0;
        let lease = client.lease_grant(ttl_s, any_id).await.unwrap().id;
        let request = PutRequest {
            key: format!("jobs/{lease:x}").into(),
            value: name.into(),
            lease,
            ..PutRequest::default()
        };
        client.put(request).await.unwrap();
    }

    let name = "ann's".to_owned();
    let password = "secret".to_owned();
    let add = AuthUserAddRequest {
        name,
        password,
        ..AuthUserAddRequest::default()
    };
    client.user_add(add).await.unwrap();

    // The page must also work on a phone, which has no hover.
    browser.resize(390, 800).await;
    browser.press("Enable editing").await;
    browser.press("Allow changes").await;

    let overflow_script = "return [...document.querySelectorAll('nav a, main button, code')].filter((it) => \
        it.getBoundingClientRect().right > innerWidth).map((it) => it.textContent)";
    for (page, entry, command) in [
        ("members", "Remove the member", " member remove "),
        ("users", "Delete the user", " user delete "),
    ] {
        browser.go(&console.url(page)).await;
        browser
            .wait_for_element(&format!("//nav/a[@aria-current][@data-path='{page}']"))
            .await;
        click(browser, "//button[@aria-haspopup]").await;
        browser.press(entry).await;
        browser.wait_for_text(command).await;
        assert_eq!(browser.run(overflow_script).await, json!([]), "{page}");
        browser.press("Cancel").await;
    }

    browser.press("Disable editing").await;
    browser.go(&console.url("backups")).await;
    browser.wait_for_text(" snapshot save ").await;
    assert_eq!(browser.run(overflow_script).await, json!([]));

    browser.go(&console.url("leases")).await;
    browser.wait_for_text("worker-7 has held it for ").await;
    browser
        .wait_for_element("//li[starts-with(., 'Lease ')][contains(., ' has waited for ')]")
        .await;
    browser.wait_for_text("jobs (lock or election)").await;

    browser.run(FAKE_RELEASED_LOCKS).await;
    // By its second request, the page has drawn the result of the first.
    eventually("an empty queue", || async {
        match browser.run("return window.released").await {
            count if count.as_u64() >= Some(2) => Ok(()),
            count => Err(format!("loaded {count} times")),
        }
    })
    .await;
    let has_empty_notice_script =
        "return [...document.querySelectorAll('.empty')].some((card) => card.checkVisibility())";
    assert_eq!(
        browser.run(has_empty_notice_script).await,
        json!(false),
        "a lease is said to hold a lock, but nobody to hold one"
    );

    check_member_roles(&console).await;
    check_alarm_command(&console, &client).await;
    console.stop().await;
}

async fn check_member_roles(console: &ConsoleFixture) {
    let browser = &console.browser;

    // The table has separate columns for whether a member votes and whether it leads. The last
    // column, "Planned change", is hidden while no change is planned.
    browser.go(&console.url("members")).await;
    let rows_script = "return [...document.querySelectorAll('tbody tr')].map(({ children }) => \
        [children[1].textContent, children[2].textContent, children[7]?.hidden]).sort()";
    let expected = json!([
        ["voter", "follower", true],
        ["voter", "follower", true],
        ["voter", "leader", true]
    ]);
    eventually("the members", || async {
        match browser.run(rows_script).await {
            shown if shown == expected => Ok(()),
            shown => Err(shown.to_string()),
        }
    })
    .await;
}

async fn check_alarm_command(console: &ConsoleFixture, client: &Client) {
    let browser = &console.browser;
    let linearizable = true;
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: client.member_list(linearizable).await.unwrap().members[0].id,
        alarm: AlarmType::Corrupt.into(),
    };
    client.alarm(alarm).await.unwrap();

    browser.go(&console.url("")).await;
    browser
        .wait_for_text("differs from that of the other members")
        .await;
    let commands_script = "return [...document.querySelectorAll('.problems code')].map((code) => code.textContent).join()";
    let commands = browser.run(commands_script).await;
    assert!(
        commands.as_str().unwrap().contains(" alarm disarm"),
        "{commands}"
    );

    browser.press("Disarm all alarms").await;
    browser.press("Allow changes").await;
    browser.press("Disarm").await;
    let problem_count_script = "return document.querySelectorAll('.problems li').length";
    eventually("the end of the alarm", || async {
        match browser.run(problem_count_script).await {
            count if count == json!(0) => Ok(()),
            count => Err(format!("{count} problems")),
        }
    })
    .await;
}

/// With users, the page asks for a login, and shows what that user may see.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_requires_login_when_auth_is_enabled() {
    if !quorate_browser::is_installed() {
        return;
    }

    let console = ConsoleFixture::open(WITHOUT_TOUR).await;
    let browser = &console.browser;
    enable_auth(&console.client(), &["root"], &[]).await;
    // Leave the console first, so that the next navigation reloads it.
    browser.go("about:blank").await;
    browser.go(&console.url("")).await;

    for (password, expected) in [
        ("wrong", "authentication failed"),
        ("secret", "can lose 1 node"),
    ] {
        console.log_in("root", password).await;
        browser.wait_for_text(expected).await;
    }

    browser.press("Users").await;
    browser.wait_for_text("Authentication is enabled").await;

    // Only commands that contact the cluster name the user.
    browser.press("Backups").await;
    browser.wait_for_text(" --user=root snapshot save ").await;
    browser
        .wait_for_text("quorate snapshot restore backup.db --data-dir DIR")
        .await;

    browser.press("Log out").await;
    browser.wait_for_text("This cluster requires a login").await;
    console.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_user_sees_how_to_recover_without_a_leader() {
    if !quorate_browser::is_installed() {
        return;
    }

    let mut cluster = Launcher::new(2).start().await;
    let url = cluster.urls()[0].clone();
    let mut config = Config::new([url.clone()]);
    config.request_timeout = DEADLINE;
    enable_auth(&Client::new(config).unwrap(), &["root"], &[]).await;
    cluster.nodes[1].kill();

    let browser = Browser::open(SCREENSHOT_WIDTH, WITH_SCRIPTS).await;
    browser.go(&format!("{url}/console/")).await;
    log_in(&browser, "root", "secret").await;
    browser.wait_for_text("quorate recover --help").await;
    let text = browser
        .run("return document.body.innerText")
        .await
        .to_string();
    assert!(!text.contains("round trips from the leader"), "{text}");

    browser.press("Backups").await;
    browser.wait_for_text("add its TLS flags").await;
}
