//! Tests which service gets each path.

use kv_proto::mvccpb::KeyValue;
use proptest::prelude::*;

use super::*;
use crate::routes::RouteTarget;
use crate::services::AnnouncementList;

/// Given as the create revision, this makes an announcement a reservation.
const RESERVATION: i64 = 0;

struct Fixture {
    list: AnnouncementList,
    updater: RouteUpdater,
}

impl Fixture {
    fn new() -> Fixture {
        let in_flight_max = 1;
        let create_pool = move |_| {
            (
                Arc::new(Pool::for_service(in_flight_max)),
                watch::Sender::new(Announcements::new()),
            )
        };

        let static_files = Vec::new();
        let default_pool = None;
        let routes = Arc::new(Routes::new(static_files, default_pool));
        Fixture {
            list: AnnouncementList::new(Arc::clone(routes.rejections())),
            updater: RouteUpdater::new(routes, Box::new(create_pool)),
        }
    }

    /// Replaces all announcements. Each is given as its service, its paths separated by spaces, and
    /// its create revision or [`RESERVATION`]. A path such as `/a@5` was first claimed at revision
    /// 5.
    fn announce(&mut self, announcements: &[(&str, &str, i64)]) {
        let mut kvs = Vec::new();
        for (index, (service, paths, revision)) in announcements.iter().enumerate() {
            let claims = paths.split(' ').filter_map(|path| path.split_once('@'));
            let claimed_at: BTreeMap<&str, i64> = claims
                .map(|(path, revision)| (path, revision.parse().unwrap()))
                .collect();
            let paths: Vec<&str> = paths
                .split(' ')
                .filter_map(|path| path.split('@').next())
                .collect();
            let (key, value) = match *revision {
                RESERVATION => (
                    format!("services/{service}"),
                    serde_json::json!({"path": paths}),
                ),
                _ => (
                    format!("services/{service}/{index}"),
                    serde_json::json!({"path": paths, "address": "a:1", "claimed_at": claimed_at}),
                ),
            };
            kvs.push(KeyValue {
                key: key.into(),
                value: value.to_string().into(),
                create_revision: *revision,
                ..KeyValue::default()
            });
        }

        self.updater.update(&self.list.replace(&kvs));
    }

    /// The path, service and number of announcements of each route.
    fn route_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for route in self.updater.routes.routes_longest_first() {
            let instances = self.updater.active_routes[&route.path]
                .announcements_sender
                .borrow()
                .len();
            lines.push(format!("{} {} {instances}", route.path, route.service));
        }
        lines
    }

    fn rejection_lines(&self) -> Vec<String> {
        self.updater.routes.rejections().lines()
    }
}

#[tokio::test(start_paused = true)]
async fn a_path_stays_with_its_service_unless_it_is_reserved_for_another() {
    let mut fixture = Fixture::new();
    let shop = ("shop", "/", 5);
    let late = ("late", "/", 7);
    let admin = ("admin", "/admin", 9);

    fixture.announce(&[shop, shop, late, admin]);
    assert_eq!(fixture.route_lines(), ["/admin admin 1", "/ shop 2"]);

    // `shop` keeps its path after its instances have been replaced, because they carry on its
    // claim.
    fixture.announce(&[late, ("shop", "/@5", 11)]);
    assert_eq!(fixture.route_lines(), ["/admin admin 0", "/ shop 1"]);

    fixture.announce(&[late]);
    assert_eq!(
        fixture.route_lines(),
        ["/admin admin 0", "/ late 1"],
        "kept without a claim"
    );

    tokio::time::advance(UNCLAIMED_RETENTION).await;
    let reserved = ("shop", "/", RESERVATION);
    fixture.announce(&[late, reserved]);
    assert_eq!(
        fixture.route_lines(),
        ["/ shop 1"],
        "the reservation counts as an instance"
    );

    fixture.announce(&[late, reserved, shop]);
    assert_eq!(fixture.route_lines(), ["/ shop 2"]);
}

#[test]
fn the_owner_of_a_path_does_not_depend_on_when_the_balancer_started() {
    let staging = ("staging", "/shop /new", 7);
    let redeployed = [staging, ("shop", "/shop@5 /new", 11)];
    let mut running = Fixture::new();
    running.announce(&[("shop", "/shop", 5), staging]);

    for mut fixture in [running, Fixture::new()] {
        fixture.announce(&redeployed);
        assert_eq!(fixture.route_lines(), ["/shop shop 1", "/new staging 1"]);
    }
}

#[test]
fn a_reservation_covers_the_paths_below_it() {
    let mut fixture = Fixture::new();
    let intruder = ("intruder", "/admin/login", 5);
    let stock = ("stock", "/admin/stock", 7);
    let announcements = [("admin", "/admin", 3), intruder, stock, ("shop", "/", 9)];

    fixture.announce(&announcements);
    assert_eq!(
        fixture.route_lines(),
        [
            "/admin/login intruder 1",
            "/admin/stock stock 1",
            "/admin admin 1",
            "/ shop 1"
        ],
        "a claim covers nothing else"
    );

    // `stock` keeps its path below `/admin`, because it has a reservation of its own.
    let reserved = [
        ("admin", "/admin", RESERVATION),
        ("stock", "/admin/stock", RESERVATION),
    ];
    fixture.announce(&[&announcements[..], &reserved].concat());
    assert_eq!(
        fixture.route_lines(),
        ["/admin/stock stock 2", "/admin admin 2", "/ shop 1"],
        "the intruder loses its path at once"
    );

    fixture.announce(&[intruder, stock, ("shop", "/", RESERVATION)]);
    assert_eq!(
        fixture.route_lines(),
        ["/ shop 1"],
        "the root covers everything"
    );
}

#[test]
fn the_longest_path_wins() {
    let mut fixture = Fixture::new();
    fixture.announce(&[("a", "/", 1), ("b", "/x", 2), ("c", "/x/y", 3)]);

    let table = fixture.updater.routes.routes_longest_first();
    for (request, service) in [("/", "a"), ("/xy", "a"), ("/x/z", "b"), ("/x/y/z", "c")] {
        let Some(RouteTarget::Pool(found)) = fixture.updater.routes.find(request) else {
            panic!("no service for {request}");
        };
        let route = table.iter().find(|route| Arc::ptr_eq(&route.pool, &found));
        assert_eq!(route.unwrap().service, service, "{request}");
    }
}

#[test]
fn conflicting_claim_is_listed_as_rejected_until_the_conflict_ends() {
    let mut fixture = Fixture::new();
    let announcements = [
        ("admin", "/admin", RESERVATION),
        ("shop", "/", 1),
        ("late", "/ /admin/login", 2),
    ];

    fixture.announce(&announcements);
    assert_eq!(
        fixture.rejection_lines(),
        [
            "/: the path belongs to the service shop",
            "/admin/login: the path is reserved for the service admin"
        ]
    );

    fixture.announce(&announcements[2..]);
    assert_eq!(fixture.rejection_lines(), [""; 0]);
}

#[test]
fn paths_beyond_the_limit_wait_for_room() {
    let mut fixture = Fixture::new();
    let paths: Vec<String> = (0..10_000).map(|index| format!("/p{index:04}")).collect();

    fixture.announce(&[("many", &paths.join(" "), RESERVATION)]);
    assert_eq!(fixture.route_lines().len(), ROUTES_MAX);
    assert_eq!(
        fixture.rejection_lines(),
        ["/p1024 /p1025 /p1026 /p1027 /p1028: the balancer has reached the limit of 1024 paths"]
    );

    // The first path is withdrawn, so the first waiting path takes its place.
    fixture.announce(&[
        ("many", &paths[1..].join(" "), RESERVATION),
        ("other", "/p9999/x", 1),
    ]);
    let routes = fixture.route_lines();
    assert_eq!(
        (&*routes[0], &*routes[ROUTES_MAX - 1]),
        ("/p0001 many 1", "/p1024 many 1")
    );
    let rejection = "/p9999/x: the path is reserved for the service many";
    assert_eq!(
        fixture.rejection_lines()[1],
        rejection,
        "also without a route"
    );

    // A path that another service takes over gets a route ahead of the waiting paths.
    fixture.announce(&[
        ("many", &paths[2..].join(" "), RESERVATION),
        ("other", "/p0001", 1),
    ]);
    assert_eq!(
        fixture.route_lines()[0],
        "/p0001 other 1",
        "a route that changes hands keeps its place"
    );
}

/// An announcement in the reference model.
struct Claim<'a> {
    service: &'a str,
    path: Path,
    revision: i64,
}

/// The service and number of announcements for each path, worked out from all announcements and the
/// previous routes.
fn expected_routes(
    announcements: &[(&str, &str, i64)],
    previous_routes: &BTreeMap<Path, (String, usize)>,
) -> BTreeMap<Path, (String, usize)> {
    let claims: Vec<_> = announcements
        .iter()
        .map(|&(service, path, revision)| Claim {
            service,
            path: path.parse().unwrap(),
            revision,
        })
        .collect();

    let rank = |claim: &Claim<'_>| (claim.revision, claim.service.to_owned());

    let mut routes = BTreeMap::new();
    for path in claims
        .iter()
        .map(|claim| &claim.path)
        .chain(previous_routes.keys())
    {
        // The reservation of the longest path that covers this one decides who may claim it.
        let reservation = claims
            .iter()
            .filter(|claim| claim.revision == RESERVATION && claim.path.covers(path.as_str()))
            .min_by_key(|claim| (std::cmp::Reverse(claim.path.as_str().len()), rank(claim)));
        let is_allowed = |service: &str| reservation.is_none_or(|claim| claim.service == service);
        let allowed = claims
            .iter()
            .filter(|claim| claim.path == *path && is_allowed(claim.service));

        let winner = allowed.clone().min_by_key(|claim| rank(claim));
        // No time passes in the test, so a path without a claim keeps its route.
        let previous_owner = previous_routes
            .get(path)
            .map(|(owner, _)| owner.as_str())
            .filter(|owner| is_allowed(owner));
        if let Some(owner) = winner.map(|claim| claim.service).or(previous_owner) {
            let count = allowed.filter(|claim| claim.service == owner).count();
            routes.insert(path.clone(), (owner.to_owned(), count));
        }
    }
    routes
}

fn arbitrary_announcements() -> impl Strategy<Value = Vec<(&'static str, &'static str, i64)>> {
    let path = prop::sample::select(vec!["/", "/x", "/x/y", "/x/y/z", "/x-y"]);
    let announcement = (
        prop::sample::select(vec!["a", "b", "c"]),
        path,
        RESERVATION..3,
    );
    prop::collection::vec(announcement, 0..6).prop_map(|mut announcements| {
        // A service has one key for reservations.
        let mut services_with_reservation = BTreeSet::new();
        announcements.retain(|(service, _, revision)| {
            *revision != RESERVATION || services_with_reservation.insert(*service)
        });
        announcements
    })
}

proptest! {
    #[test]
    fn incremental_updates_match_the_reference_model(
        steps in prop::collection::vec(arbitrary_announcements(), 1..8),
    ) {
        let mut fixture = Fixture::new();
        let mut routes = BTreeMap::new();

        for announcements in steps {
            fixture.announce(&announcements);

            routes = expected_routes(&announcements, &routes);
            let expected: BTreeSet<_> = routes
                .iter()
                .map(|(path, (service, count))| format!("{path} {service} {count}"))
                .collect();
            prop_assert_eq!(BTreeSet::from_iter(fixture.route_lines()), expected);
        }
    }
}
