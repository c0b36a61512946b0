//! The console for a user who uses a keyboard or a screen reader, has a wrong clock, or watches a
//! cluster with a long history.

use quorate_browser::{Browser, ENTER, TAB};
use quorate_harness::{Execute, Launcher, client_command, eventually, put, quorate};
use serde_json::json;

use super::{ARROW_UP, ConsoleFixture, FOCUSED_LABEL_SCRIPT, click, write_keys_in_folders};

const END_KEY: &str = "\u{e010}";

/// Returns the command with which the page restores a backup file.
const PRINTED_RESTORE_SCRIPT: &str = "
    const commands = [...document.querySelectorAll('code')].map((code) => code.textContent);
    return commands.find((command) => command.includes('restore backup.db'));";

/// The browser's clock is a day ahead, and gains another hour whenever it is read.
const FAKE_WRONG_CLOCK: &str = "
    let wrong = Date.now() + 86_400_000;
    Date.now = () => (wrong += 3_600_000);";

/// Gives the cluster 50 minutes of load, a backup from ten minutes ago, long names, and terms of
/// many lengths.
const FAKE_LONG_HISTORY: &str = "
    const send = window.fetch;
    const load = [{ age_ms: 3_000_000, writes_per_s: 3500, reads_per_s: 0 }];
    window.fetch = async (path, options) => (path === '/v1/cluster/load' ? Response.json(load) : send(path, options));
    const parse = JSON.parse;
    JSON.parse = (text) => {
        const report = parse(text);
        if (!report?.cluster_id) return report;
        report.archive = { url: 'file:///a', revision: 12345, lag_ms: 0, backup_unix_ms: report.at_unix_ms - 600_000 };
        report.timeline.push({ kind: 'backup', at_unix_ms: 0, text: 'revision 54321 at a:2379' });
        const terms = [1, 2, 30, 90, 180, 300, 450].map((from, at) => ({ from, term: 8 + at }));
        for (const member of report.members) {
            member.name = `quorate-kv-node-${member.name}`;
            if (member.node) Object.assign(member.node.log, { first: 1, last: 1000, terms });
        }
        return report;
    };";

/// Reports an archive whose URL has characters that are special in a shell.
const FAKE_ARCHIVE: &str = "
    const parse = JSON.parse;
    JSON.parse = (text) => {
        const report = parse(text);
        if (!report?.cluster_id) return report;
        const point = (revision) => ({ revision, unix_ms: report.at_unix_ms });
        const ranges = [{ backups: 1, first: point(1), last: point(20) }];
        const timelines = [{ number: 1, is_default: true, bytes: 1, rivals: [], ranges }];
        report.archive = { url: 'file:///a b&c', revision: 20, lag_ms: 0, backup_unix_ms: 1, timeline: 1, timelines };
        return report;
    };";

/// Reports a schedule whose latest backup is ten minutes old.
const FAKE_SCHEDULE: &str = "
    const parse = JSON.parse;
    JSON.parse = (text) => {
        const report = parse(text);
        if (!report?.cluster_id) return report;
        const latest = { file: 'quorate-c1-000000000020.db', unix_ms: report.at_unix_ms - 600_000 };
        report.scheduled_backups = { dir: '/var/backups/quorate', interval_ms: 86_400_000, kept: 7, latest };
        return report;
    };";

/// Makes all members look like those of a release that does not report its schedule.
const FAKE_EARLIER_RELEASE: &str = "
    const parse = JSON.parse;
    JSON.parse = (text) => {
        const report = parse(text);
        if (!report?.cluster_id) return report;
        for (const { node } of report.members) if (node) node.version = '0.1.5';
        return report;
    };";

/// Returns a pair: whether any Raft term has a visible label, and the labels of terms and nodes
/// that are wider than their shapes.
const CLIPPED_LABELS_SCRIPT: &str = "
    const box = (element) => element.getBoundingClientRect();
    const shape = (label) => box(label.parentNode.querySelector('circle') ?? label.parentNode);
    const terms = [...document.querySelectorAll('.terms small')].filter((label) => box(label).top < shape(label).bottom - 1);
    const labels = [...terms, ...document.querySelectorAll('.dot text')];
    const cut = labels.filter((label) => box(label).left < shape(label).left || box(label).right > shape(label).right);
    return [terms.length > 0, cut.map((label) => label.textContent)]";

const AXIS_LABELS_SCRIPT: &str = "return [...document.querySelectorAll('.chart:first-child .axis span')].map((label) => label.textContent).join('|')";

/// Returns a pair: whether screen readers announce changes to the cluster's health, and whether
/// they announce changes to the running count of the demo's consistency checker.
const LIVE_REGIONS_SCRIPT: &str = "return ['h1', '.verdict'].map((part) => document.querySelector(part).closest('[aria-live], [role=status]') !== null)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_history_is_readable_despite_a_wrong_clock() {
    if !quorate_browser::is_installed() {
        return;
    }

    // The demo's guided tour also generates load.
    let with_tour = true;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    assert_eq!(browser.run(LIVE_REGIONS_SCRIPT).await, json!([true, false]));

    browser.add_init_script(FAKE_WRONG_CLOCK).await;
    browser.add_init_script(FAKE_LONG_HISTORY).await;
    // Leave the console first, so that the next navigation reloads it.
    browser.go("about:blank").await;
    browser.go(&console.url("")).await;

    console
        .wait_for_value(
            AXIS_LABELS_SCRIPT,
            json!("4,000/s|2,000/s|0|60 min ago|30 min ago|now"),
        )
        .await;
    for text in [
        ", just now",
        "p99 ",
        "at revision 12,345",
        "revision 54,321 at a:2379",
    ] {
        browser.wait_for_text(text).await;
    }

    for width in [1280, 390] {
        browser.resize(width, 800).await;
        console
            .wait_for_value(CLIPPED_LABELS_SCRIPT, json!([true, []]))
            .await;
    }

    // `press` clicks the button or link with this text.
    browser.press("Backups").await;
    browser.wait_for_text("last full backup 10 min ago").await;
    console.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_restores_skip_revisions() {
    if !quorate_browser::is_installed() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    browser.run(FAKE_ARCHIVE).await;
    browser.press("Backups").await;

    for source in ["backup.db", "'file:///a b&c'"] {
        let flags = "--data-dir DIR";
        let command = format!("quorate snapshot restore {source} {flags}");
        // `wait_for_text` cannot search for single quotes.
        let path = format!("//code[. = \"{command}\"]");
        browser.wait_for_element(&path).await;
    }
    check_scheduled_backups(browser).await;

    let printed = browser.run(PRINTED_RESTORE_SCRIPT).await;
    console.stop().await;
    check_repeated_restore(printed.as_str().unwrap()).await;
}

/// The demo has no schedule. The test of the report's fields covers a node that has one.
async fn check_scheduled_backups(browser: &Browser) {
    browser.wait_for_text("Give all nodes --backup-dir").await;

    browser.run(FAKE_EARLIER_RELEASE).await;
    browser
        .wait_for_text("does not report scheduled backups")
        .await;

    browser.run(FAKE_SCHEDULE).await;
    for text in [
        "saved 10 min ago, as quorate-c1-000000000020.db",
        "Every 24 h · keeps 7 · in /var/backups/quorate",
    ] {
        browser.wait_for_text(text).await;
    }
}

/// Restores one backup twice with a printed command. Each cluster must continue above the revisions
/// of the one before, and be able to undo a deletion in the backup.
async fn check_repeated_restore(printed: &str) {
    let mut cluster = Launcher::new(1).start().await;
    let (dir, endpoints) = (cluster.dir().to_owned(), cluster.endpoints());
    let run = |line: &str| {
        let mut command = client_command(&endpoints, line);
        command.current_dir(&dir).run().assert_success();
    };

    let deletion = put(&cluster.client(), "deleted", "v").await.unwrap() + 1;
    run("del deleted");
    run("snapshot save backup.db");
    let mut last_revision = put(&cluster.client(), "lost", "v").await.unwrap();

    let data_dir = cluster.members[0].data_dir.display().to_string();
    let words = printed.split(' ').skip(1);
    let arguments: Vec<_> = words.map(|word| word.replace("DIR", &data_dir)).collect();
    for _ in 0..2 {
        cluster.kill_all();
        cluster.wipe(0);
        let mut restore = quorate();
        restore.args(&arguments).current_dir(&dir);
        restore.run().assert_success();
        cluster.start_all();
        cluster.ready().await;

        let first_revision = put(&cluster.client(), "lost", "v").await.unwrap();
        assert!(first_revision > last_revision);
        run(&format!("undo {deletion} --yes"));
        last_revision = put(&cluster.client(), "lost", "v").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_in_a_long_list_is_deleted_with_a_few_keystrokes() {
    if !quorate_browser::is_installed() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    let client = console.client();
    write_keys_in_folders(&client, 150).await;
    // This key is the last row but one, before the folder `0000149/`.
    let key = "many/0000148a";
    put(&client, key, "").await.unwrap();

    browser.go(&console.url("keys/many/")).await;
    browser.press("Enable editing").await;
    browser.press("Allow changes").await;
    browser
        .wait_for_element("//button[.='Disable editing']")
        .await;
    browser.wait_for_element("//a[.='0000149/']").await;
    click(browser, "//label[normalize-space()='Live']").await;

    // The whole list is a single stop for the Tab key.
    browser.tab_to("0000000/").await;
    browser.type_keys(TAB).await;
    assert_eq!(browser.run(FOCUSED_LABEL_SCRIPT).await, "Live changes");
    browser
        .run("document.querySelector('.tree a').focus()")
        .await;
    browser
        .type_keys(&format!("{END_KEY}{ARROW_UP}{ENTER}"))
        .await;
    console
        .wait_for_value(FOCUSED_LABEL_SCRIPT, json!("many/0000148a"))
        .await;
    browser.type_keys(&TAB.repeat(2)).await;
    assert_eq!(browser.run(FOCUSED_LABEL_SCRIPT).await, "Delete");

    // A write to the key replaces the focused button, and the new one must get the focus. The page
    // does not say when its watch has begun, so the write is repeated.
    browser.run("window.before = document.activeElement").await;
    eventually("the change", || async {
        put(&client, key, "").await.unwrap();
        let is_replaced = browser.run("return !window.before.isConnected").await == true;
        is_replaced
            .then_some(())
            .ok_or_else(|| "the page does not show it".to_owned())
    })
    .await;
    assert_eq!(browser.run(FOCUSED_LABEL_SCRIPT).await, "Delete");
    put(&client, key, "final").await.unwrap();
    browser
        .wait_for_element("//div[@class='viewer']/pre[.='final']")
        .await;

    browser.type_keys(ENTER).await;
    browser
        .wait_for_element("//dialog[@open]//button[.='Delete']")
        .await;
    browser.type_keys(ENTER).await;
    browser.wait_for_text("This key no longer exists").await;
    console
        .wait_for_value(FOCUSED_LABEL_SCRIPT, json!("Details"))
        .await;
    console.stop().await;
}
