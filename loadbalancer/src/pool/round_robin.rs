//! Round-robin counters, which decide the backend that a request tries first. Each counter is a
//! *rotation*, and the number that it gives to a request is that request's *turn*.
//!
//! Clients repeat sequences of requests: a form and the page that it redirects to, a page and its
//! pictures, a write and a read. In a single rotation, a sequence whose length is a multiple of the
//! number of backends sends each of its steps to the same backend every time. So only similar
//! requests share a rotation:
//!
//! - Writes, and the pages that browsers navigate to, have a rotation for each method and path.
//! - A new path continues the rotation of its pattern, in which segments with digits count as IDs:
//!   `/orders/7/pay` follows `/orders/6/pay`. New patterns share a rotation for their first
//!   request. Paths that are used only once are thus distributed too.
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
use crate::request::headers::accepts_html;

/// Maximum number of paths and patterns in a [`PathRotations`], which then takes about 4 KiB.
/// Clients choose the paths, so a full one is cleared. At worst, that gives a backend two turns of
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
    html_fragments: AtomicUsize,
    reads: AtomicUsize,
    node_writes: AtomicUsize,
    /// Clients send these in the background, so they must not take the turns of writes.
    lease_renewals: AtomicUsize,
}

impl RoundRobin {
    /// The number of this request in its rotation.
    pub(crate) fn next_turn(&self, kind: Kind, request: &Parts, is_read_only: bool) -> usize {
        let headers = &request.headers;
        match kind {
            Kind::Node if is_read_only => self.reads.fetch_add(1, Relaxed),
            Kind::Node if request.uri.path() == Rpc::LeaseKeepAlive.path() => {
                self.lease_renewals.fetch_add(1, Relaxed)
            }
            Kind::Node => self.node_writes.fetch_add(1, Relaxed),
            Kind::Web => match (is_navigation(headers), is_read_only) {
                (true, true) => self.pages.next_turn(request),
                (true, false) => self.forms.next_turn(request),
                (false, false) => self.writes.next_turn(request),
                (false, true) if accepts_html(headers) => self.html_fragments.fetch_add(1, Relaxed),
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
    new_pattern_counter: AtomicUsize,
}

impl PathRotations {
    fn next_turn(&self, request: &Parts) -> usize {
        let path = hash_method_and_path(request, [request.uri.path()]);
        if let Some(turn) = self.last_turns.lock().get_mut(&path) {
            return increment_and_get(turn);
        }

        let pattern = hash_request_pattern(request);
        let mut last_turns = self.last_turns.lock();
        let turn = match last_turns.get_mut(&pattern) {
            Some(turn) => increment_and_get(turn),
            None => self.new_pattern_counter.fetch_add(1, Relaxed),
        };

        // Two entries are added: the pattern and the path.
        if last_turns.len() + 2 > ROTATIONS_MAX {
            last_turns.clear();
        }
        last_turns.extend([(pattern, turn), (path, turn)]);
        turn
    }
}

fn increment_and_get(turn: &mut usize) -> usize {
    *turn = turn.wrapping_add(1);
    *turn
}

/// Hashes the method and the path of a request, without the segments that contain digits.
pub(crate) fn hash_request_pattern(request: &Parts) -> u64 {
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

    fn web_turn(round_robin: &RoundRobin, method: &str, path: &str, destination: &str) -> usize {
        round_robin.next_turn(
            Kind::Web,
            &request(method, path, destination),
            method == "GET",
        )
    }

    /// The method, path and `Sec-Fetch-Dest` of each step. `#` stands for a number that differs in
    /// each round.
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
            iframes_per_step in 0..4,
        ) {
            let round_robin = RoundRobin::default();
            let mut first_turns = HashMap::new();

            for round in 0..8 {
                for step @ (method, path, destination) in &steps {
                    let path = path.replace('#', &round.to_string());
                    let turn = web_turn(&round_robin, method, &path, destination);
                    let first_turn = *first_turns.entry(step).or_insert(turn);
                    prop_assert_eq!(turn, first_turn + round, "{:?}", step);

                    for _ in 0..iframes_per_step {
                        web_turn(&round_robin, "GET", "/names", "iframe");
                    }
                }
            }
        }
    }

    #[test]
    fn paths_that_never_repeat_take_turns_in_bounded_memory() {
        let round_robin = RoundRobin::default();
        for n in 0..5 * ROTATIONS_MAX {
            assert_eq!(
                web_turn(&round_robin, "PUT", &format!("/{}", "a".repeat(n)), "empty"),
                n
            );
            assert_eq!(
                web_turn(&round_robin, "GET", &format!("/orders/{n}"), "document"),
                n
            );
            assert_eq!(web_turn(&round_robin, "POST", "/names", "document"), n);
            assert!(round_robin.writes.last_turns.lock().len() <= ROTATIONS_MAX);
            assert!(round_robin.pages.last_turns.lock().len() <= ROTATIONS_MAX);
        }
    }

    #[test]
    fn reads_and_renewals_do_not_take_the_turns_of_writes_to_nodes() {
        let round_robin = RoundRobin::default();
        let write = request("PUT", "/v1/kv/a", "empty");
        let read = request("GET", "/v1/kv/a", "empty");
        let renewal = request("POST", "/etcdserverpb.Lease/LeaseKeepAlive", "empty");

        let (read_only, not_read_only) = (true, false);
        for n in 0..6 {
            assert_eq!(
                round_robin.next_turn(Kind::Node, &renewal, not_read_only),
                n
            );
            assert_eq!(round_robin.next_turn(Kind::Node, &write, not_read_only), n);
            assert_eq!(round_robin.next_turn(Kind::Node, &read, read_only), n);
        }
    }
}
