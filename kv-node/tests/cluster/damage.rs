//! Value files are damaged, while their nodes run or are stopped.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
};

use futures::{StreamExt as _, stream};
use kv_core::{Compact, DeleteRange};
use kv_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};

use super::*;

const LARGE_BYTES: usize = 20_000;

/// A value that has a block of its own, and does not compress.
fn large_value(number: usize) -> Bytes {
    noise((number + 1) * LARGE_BYTES).slice(number * LARGE_BYTES..)
}

fn large_key(number: usize) -> String {
    format!("large{number}")
}

fn value_files(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| value_files(&entry.unwrap().path()))
            .collect();
    }
    let has_values = path
        .extension()
        .is_some_and(|extension| extension == "values");
    Vec::from_iter(has_values.then(|| path.to_owned()))
}

/// Changes a byte of a large value.
fn flip(machine: &Machine, number: usize) {
    let part = large_value(number).slice(5000..5016);
    let mut copies = 0;
    for path in value_files(&machine.dir) {
        let bytes = fs::read(&path).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        for (_, at) in bytes
            .windows(part.len())
            .zip(0..)
            .filter(|(found, _)| *found == part)
        {
            file.write_all_at(&[!part[0]], at).unwrap();
            copies += 1;
        }
    }
    assert!(copies > 0, "the value is in no file");
}

/// Leaves the store of a stopped node as a crash may: without a saved index.
fn forget_saved_index(machine: &Machine) {
    let open = || kv_store::Store::open(&machine.dir.join("store"), Default::default()).unwrap();
    open().distrust();
    open();
}

fn is_set_aside(machine: &Machine) -> bool {
    machine.dir.join("store.damaged-1").exists()
}

/// Founds the cluster, and writes three large values, and enough others for the logs to be purged.
async fn filled(launcher: &Launcher) -> Vec<Up> {
    let nodes = launcher.found().await;
    for number in 0..3 {
        nodes[0].put(&large_key(number), &large_value(number)).await;
    }
    while nodes.iter().any(|up| up.node.wal().purged().is_none()) {
        nodes[0].put_keys(25, "v").await;
    }
    nodes[0].put("intact", "v").await;
    until_equal(&nodes).await;
    nodes
}

async fn until_whole(nodes: &[Up]) {
    let is_whole =
        |up: &Up| up.node.store().hash_kv(0).is_ok() && up.node.store().damage().is_none();
    until("all stores are whole", || nodes.iter().all(is_whole)).await;
    until_equal(nodes).await;
}

/// Runs a node as the program does, with its restarts, until it returns this value for a key.
async fn run_until_it_serves(launcher: &Launcher, at: usize, key: &str, expected: Bytes) {
    let url = format!("http://{}/v1/kv/{key}", launcher.machines[at].client);
    let http = reqwest::Client::new();
    let get = || async {
        http.get(&url)
            .send()
            .await?
            .error_for_status()?
            .bytes()
            .await
    };
    let serves = async {
        let deadline = Instant::now() + DEADLINE;
        while get()
            .await
            .inspect(|value| assert_eq!(*value, expected))
            .is_err()
        {
            assert!(Instant::now() < deadline, "{key} is not served");
            tokio::time::sleep(common::POLL).await;
        }
    };
    let mut settings = launcher.settings(at);
    // The node waits ten election timeouts for the missing value before it replaces its store.
    settings.election_timeout_ms = SHORT_ELECTION_TIMEOUT_MS;
    let run = kv_node::internals::run(settings, launcher.env(at), serves);
    Box::pin(run).await.unwrap();
}

/// A write that needs the first large value.
fn swap() -> Command {
    Command::Put(Put {
        key: large_key(0).into(),
        value: "new".into(),
        prev_kv: true,
        ..Put::default()
    })
}

async fn compact(up: &Up) {
    let revision = up.node.store().revision();
    up.ask(Command::Compact(Compact { revision })).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_all_damaged_repair_each_other_while_they_serve() {
    let launcher = Launcher::new(3);
    let nodes = filled(&launcher).await;
    for (number, machine) in launcher.machines.iter().enumerate() {
        flip(machine, number);
        flip(machine, (number + 1) % 3);
    }
    nodes[0].ask(swap()).await;
    until_whole(&nodes).await;
    assert_eq!(nodes[1].get(&large_key(1)).await.unwrap(), large_value(1));
    assert!(!launcher.machines.iter().any(is_set_aside));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_all_start_without_knowing_their_keys_repair_each_other() {
    let launcher = Launcher::new(3);
    stop_all(filled(&launcher).await).await;
    launcher.machines.iter().for_each(forget_saved_index);
    for path in value_files(&launcher.machines[0].dir) {
        fs::remove_file(path).unwrap();
    }
    let first = value_files(&launcher.machines[1].dir)
        .into_iter()
        .min()
        .unwrap();
    let file = File::options().write(true).open(first).unwrap();
    file.set_len(LARGE_BYTES as u64 * 3 / 2).unwrap();
    flip(&launcher.machines[2], 0);
    let nodes = launcher.found().await;
    until_whole(&nodes).await;
    assert_eq!(nodes[0].get(&large_key(0)).await.unwrap(), large_value(0));
    assert!(!launcher.machines.iter().any(is_set_aside));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_needs_a_value_which_the_others_have_swept_takes_a_snapshot() {
    let launcher = Launcher::new(3);
    let mut nodes = filled(&launcher).await;
    nodes.pop().unwrap().stop().await;
    flip(&launcher.machines[2], 0);
    nodes[0].ask(swap()).await;
    compact(&nodes[0]).await;
    until_equal(&nodes).await;
    for up in &nodes {
        let is_clean = || up.node.store().sweep_step().unwrap() == kv_store::SweepStep::Clean;
        until("the value is swept", is_clean).await;
    }
    run_until_it_serves(&launcher, 2, &large_key(0), "new".into()).await;
    nodes.push(launcher.start(2).await);
    until_whole(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_starts_with_damage_and_gets_rid_of_it() {
    let launcher = Launcher::new(1);
    let machine = &launcher.machines[0];
    stop_all(filled(&launcher).await).await;
    flip(machine, 0);
    let up = launcher.start(0).await;
    let is_reported = || {
        up.node
            .status()
            .errors
            .iter()
            .any(|error| error.contains("damaged"))
    };
    until("the scrub has found it", is_reported).await;
    assert_eq!(up.get("intact").await.unwrap(), "v");
    let url = format!("http://{}/v1/kv/large0?prev=true", machine.client);
    let refused = reqwest::Client::new()
        .put(url)
        .body("new")
        .send()
        .await
        .unwrap();
    let text = refused.text().await.unwrap();
    assert!(text.contains("store_failed"), "{text}");
    let delete = DeleteRange {
        key: large_key(0).into(),
        ..DeleteRange::default()
    };
    up.ask(Command::DeleteRange(delete)).await;
    compact(&up).await;
    until_whole(std::slice::from_ref(&up)).await;
    up.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_that_does_not_know_its_keys_leaves_its_store_alone() {
    let launcher = Launcher::new(1);
    let machine = &launcher.machines[0];
    stop_all(filled(&launcher).await).await;
    forget_saved_index(machine);
    flip(machine, 0);
    let contents = || {
        let files = value_files(&machine.dir).into_iter();
        BTreeMap::from_iter(files.map(|path| (path.clone(), fs::read(path).unwrap())))
    };
    let before = contents();
    let error = refusal(launcher.settings(0)).await;
    assert!(
        error.contains("quorate salvage DATA_DIR --to FILE"),
        "{error}"
    );
    assert!(contents() == before && !is_set_aside(machine));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_whose_log_has_everything_rebuilds_its_store() {
    let launcher = Launcher::new(1);
    let up = launcher.start(0).await;
    up.put(&large_key(0), &large_value(0)).await;
    up.stop().await;
    flip(&launcher.machines[0], 0);
    run_until_it_serves(&launcher, 0, &large_key(0), large_value(0)).await;
    assert!(is_set_aside(&launcher.machines[0]));
}

/// Without its progress, the idle watch would resume on another member at a revision that may be
/// compacted.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_watch_gets_its_progress_when_damage_ends_its_stream() {
    let launcher = Launcher::new(1);
    stop_all(filled(&launcher).await).await;
    let nodes = launcher.found().await;
    flip(&launcher.machines[0], 0);
    let requests =
        [(1, "idle".to_owned(), 0), (2, large_key(0), 1)].map(|(watch_id, key, start_revision)| {
            let create = pb::WatchCreateRequest {
                watch_id,
                key: key.into(),
                start_revision,
                ..Default::default()
            };
            pb::WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            }
        });
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://{}", launcher.machines[0].client));
    let mut client = WatchClient::new(endpoint.unwrap().connect().await.unwrap());
    let responses = client
        .watch(stream::iter(requests).chain(stream::pending()))
        .await;
    let mut responses = responses.unwrap().into_inner();
    let mut progress = Vec::new();
    while let Ok(response) = responses.message().await {
        let response = response.expect("the stream ends with an error");
        assert!(response.events.is_empty(), "the value is damaged");
        if !response.created {
            progress.push((response.watch_id, response.header.unwrap().revision));
        }
    }
    assert_eq!(progress, [(1, nodes[0].node.store().revision())]);
    stop_all(nodes).await;
}
