//! Round-robin counters, which decide the backend that a request tries first.
//!
//! Clients repeat sequences of requests: a form and the page that it redirects to, a page and its
//! pictures, a write and a read. In a single rotation, a sequence whose length is a multiple of the
//! number of backends sends each of its steps to the same backend every time. So only similar
//! requests share a rotation:
//!
//! - Writes, and the pages that browsers navigate to, have a rotation for each method and path.
//! - A new path begins with the next turn of its pattern, in which segments with digits count as
//!   IDs: `/orders/7/pay` follows `/orders/6/pay`. A new pattern begins with the next turn among
//!   new patterns. Paths that are used only once are thus distributed too.
//! - Other reads, and requests for storage nodes, are most of the traffic. They only increment a
//!   counter.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use http::HeaderMap;
use http::header::UPGRADE_INSECURE_REQUESTS;
use http::request::Parts;
use kv_proto::Method as Rpc;
use parking_lot::Mutex;

use crate::backend::Kind;
use crate::headers::accepts_html;

/// Maximum number of paths and patterns in a [`PathRotations`], which then takes about 4 KiB.
/// Clients choose the paths, so a full one starts over. At worst, that gives a backend two turns of
/// a path in a row.
const ROTATIONS_MAX: usize = 200;

/// The rotations of one pool.
#[derive(Debug, Default)]
pub(crate) struct RoundRobin {
    pages: PathRotations,
    /// Form submissions, kept apart from other writes, so that those cannot crowd them out.
    forms: PathRotations,
    writes: PathRotations,
    /// HTML that a script or a frame loads.
    fragments: AtomicUsize,
    reads: AtomicUsize,
    node_writes: AtomicUsize,
    /// Lease renewals, which clients send in the background.
    renewals: AtomicUsize,
}

impl RoundRobin {
    /// The number of this request in its rotation.
    pub(crate) fn next_turn(&self, kind: Kind, request: &Parts, is_read_only: bool) -> usize {
        let headers = &request.headers;
        match kind {
            Kind::Node if is_read_only => self.reads.fetch_add(1, Relaxed),
            Kind::Node if request.uri.path() == Rpc::LeaseKeepAlive.path() => {
                self.renewals.fetch_add(1, Relaxed)
            }
            Kind::Node => self.node_writes.fetch_add(1, Relaxed),
            Kind::Web => match (is_navigation(headers), is_read_only) {
                (true, true) => self.pages.next_turn(request),
                (true, false) => self.forms.next_turn(request),
                (false, false) => self.writes.next_turn(request),
                (false, true) if accepts_html(headers) => self.fragments.fetch_add(1, Relaxed),
                (false, true) => self.reads.fetch_add(1, Relaxed),
            },
        }
    }
}

/// Whether a browser will show the response as a page.
fn is_navigation(headers: &HeaderMap) -> bool {
    // Browsers send `Sec-Fetch-Dest` only to localhost and over HTTPS. Elsewhere,
    // `Upgrade-Insecure-Requests` is the best sign, because they send it only when they navigate.
    let is_document = match headers.get("sec-fetch-dest") {
        Some(destination) => destination == "document",
        None => headers.contains_key(UPGRADE_INSECURE_REQUESTS),
    };
    is_document && accepts_html(headers)
}

/// A rotation for each method and path.
#[derive(Debug, Default)]
struct PathRotations {
    /// The last turn of each path and pattern, by its hash. Two with the same hash merely share a
    /// rotation.
    last_turns: Mutex<HashMap<u64, usize>>,
    new_patterns: AtomicUsize,
}

impl PathRotations {
    fn next_turn(&self, request: &Parts) -> usize {
        let path = hash_method_and_path(request, [request.uri.path()]);
        if let Some(turn) = self.last_turns.lock().get_mut(&path) {
            return advance(turn);
        }

        let pattern = hash_pattern(request);
        let mut last_turns = self.last_turns.lock();
        let turn = match last_turns.get_mut(&pattern) {
            Some(turn) => advance(turn),
            None => self.new_patterns.fetch_add(1, Relaxed),
        };

        // Two entries are added: the pattern and the path.
        if last_turns.len() + 2 > ROTATIONS_MAX {
            last_turns.clear();
        }
        last_turns.extend([(pattern, turn), (path, turn)]);
        turn
    }
}

fn advance(turn: &mut usize) -> usize {
    *turn = turn.wrapping_add(1);
    *turn
}

/// Hashes the method and the path of a request, without the segments that contain digits.
pub(crate) fn hash_pattern(request: &Parts) -> u64 {
    let segments = request.uri.path().split('/').map(|segment| {
        let is_id = segment.bytes().any(|byte| byte.is_ascii_digit());
        if is_id { None } else { Some(segment) }
    });
    hash_method_and_path(request, segments)
}

fn hash_method_and_path(request: &Parts, path: impl IntoIterator<Item = impl Hash>) -> u64 {
    let mut hasher = DefaultHasher::new();
    request.method.hash(&mut hasher);
    for part in path {
        part.hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn request(method: &str, path: &str, destination: &str) -> Parts {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("accept", "text/html")
            .header("sec-fetch-dest", destination);
        request.body(()).unwrap().into_parts().0
    }

    fn web_turn(turns: &RoundRobin, method: &str, path: &str, destination: &str) -> usize {
        turns.next_turn(
            Kind::Web,
            &request(method, path, destination),
            method == "GET",
        )
    }

    /// `#` stands for a number that differs in each round.
    const STEPS: [(&str, &str, &str); 12] = [
        ("GET", "/names", "document"),
        ("POST", "/names", "document"),
        ("GET", "/?registered=#", "document"),
        ("POST", "/wizard/1", "document"),
        ("POST", "/wizard/2", "document"),
        ("POST", "/orders/#/pay", "document"),
        ("POST", "/orders/#/ship", "document"),
        ("GET", "/orders/#", "document"),
        ("POST", "/beacon", "empty"),
        ("POST", "/api/names", "empty"),
        ("PUT", "/drafts/#", "empty"),
        ("DELETE", "/drafts/#", "empty"),
    ];

    proptest! {
        /// Consecutive turns reach every backend, however many there are.
        #[test]
        fn each_step_of_a_sequence_gets_consecutive_turns(
            steps in prop::sample::subsequence(STEPS.to_vec(), 1..=STEPS.len()).prop_shuffle(),
            frames in 0..4,
        ) {
            let turns = RoundRobin::default();
            let mut first = HashMap::new();

            for round in 0..8 {
                for step @ (method, path, destination) in &steps {
                    let path = path.replace('#', &round.to_string());
                    let turn = web_turn(&turns, method, &path, destination);
                    prop_assert_eq!(turn, *first.entry(step).or_insert(turn) + round, "{:?}", step);

                    for _ in 0..frames {
                        web_turn(&turns, "GET", "/names", "iframe");
                    }
                }
            }
        }
    }

    #[test]
    fn paths_that_never_repeat_take_turns_in_bounded_memory() {
        let turns = RoundRobin::default();
        for n in 0..5 * ROTATIONS_MAX {
            assert_eq!(
                web_turn(&turns, "PUT", &format!("/{}", "a".repeat(n)), "empty"),
                n
            );
            assert_eq!(
                web_turn(&turns, "GET", &format!("/orders/{n}"), "document"),
                n
            );
            assert_eq!(web_turn(&turns, "POST", "/names", "document"), n);
            assert!(turns.writes.last_turns.lock().len() <= ROTATIONS_MAX);
            assert!(turns.pages.last_turns.lock().len() <= ROTATIONS_MAX);
        }
    }

    #[test]
    fn reads_and_renewals_do_not_take_the_turns_of_writes_to_nodes() {
        let turns = RoundRobin::default();
        let write = request("PUT", "/v1/kv/a", "empty");
        let read = request("GET", "/v1/kv/a", "empty");
        let renewal = request("POST", "/etcdserverpb.Lease/LeaseKeepAlive", "empty");

        for n in 0..6 {
            assert_eq!(turns.next_turn(Kind::Node, &renewal, false), n);
            assert_eq!(turns.next_turn(Kind::Node, &write, false), n);
            assert_eq!(turns.next_turn(Kind::Node, &read, true), n);
        }
    }
}
