use kv_proto::mvccpb::KeyValue;
use proptest::prelude::*;

use super::*;
use crate::routes::Target;
use crate::services::List;

struct Rig {
    list: List,
    keeper: Keeper,
}

impl Rig {
    fn new() -> Rig {
        let open = |_| {
            (
                Arc::new(Pool::for_service(1)),
                watch::Sender::new(Announced::new()),
            )
        };
        let routes = Arc::new(Routes::new(Vec::new(), None));
        Rig {
            list: List::new(Arc::clone(routes.rejections())),
            keeper: Keeper::new(routes, Box::new(open)),
        }
    }

    /// Replaces all announcements. Each is given as service, paths and revision; revision 0 stands
    /// for a reservation.
    fn announce(&mut self, all: &[(&str, &str, i64)]) {
        let kv = |(at, (service, paths, since)): (usize, &(&str, &str, i64))| {
            let paths: Vec<&str> = paths.split(' ').collect();
            let (key, value) = match since {
                0 => (
                    format!("services/{service}"),
                    serde_json::json!({"path": paths}),
                ),
                _ => (
                    format!("services/{service}/{at}"),
                    serde_json::json!({"path": paths, "address": "a:1"}),
                ),
            };
            KeyValue {
                key: key.into(),
                value: value.to_string().into(),
                create_revision: *since,
                ..KeyValue::default()
            }
        };
        let kvs: Vec<KeyValue> = all.iter().enumerate().map(kv).collect();
        self.keeper.update(&self.list.replace(&kvs));
    }

    fn shown(&self) -> Vec<String> {
        let show = |route: &Route| {
            let instances = self.keeper.held[&route.path].instances.borrow().len();
            format!("{} {} {instances}", route.path, route.service)
        };
        self.keeper.routes.table().iter().map(show).collect()
    }

    fn rejected(&self) -> Vec<String> {
        self.keeper.routes.rejections().lines()
    }
}

#[tokio::test(start_paused = true)]
async fn a_path_stays_with_its_service_unless_it_is_reserved_for_another() {
    let mut rig = Rig::new();
    let shop = ("shop", "/", 5);
    let late = ("late", "/", 7);
    let admin = ("admin", "/admin", 9);
    rig.announce(&[shop, shop, late, admin]);
    assert_eq!(rig.shown(), ["/admin admin 1", "/ shop 2"]);
    // All its instances have been replaced.
    rig.announce(&[late, ("shop", "/", 11)]);
    assert_eq!(rig.shown(), ["/admin admin 0", "/ shop 1"]);
    rig.announce(&[late]);
    assert_eq!(
        rig.shown(),
        ["/admin admin 0", "/ late 1"],
        "kept without a claim"
    );
    tokio::time::advance(KEPT).await;
    let reserved = ("shop", "/", 0);
    rig.announce(&[late, reserved]);
    assert_eq!(
        rig.shown(),
        ["/ shop 1"],
        "the reservation counts as an instance"
    );
    rig.announce(&[late, reserved, shop]);
    assert_eq!(rig.shown(), ["/ shop 2"]);
}

#[test]
fn a_reservation_covers_the_paths_below_it() {
    let mut rig = Rig::new();
    let intruder = ("intruder", "/admin/login", 5);
    let stock = ("stock", "/admin/stock", 7);
    let all = [("admin", "/admin", 3), intruder, stock, ("shop", "/", 9)];
    rig.announce(&all);
    assert_eq!(
        rig.shown(),
        [
            "/admin/login intruder 1",
            "/admin/stock stock 1",
            "/admin admin 1",
            "/ shop 1"
        ],
        "a claim covers nothing else"
    );
    let reserved = [("admin", "/admin", 0), ("stock", "/admin/stock", 0)];
    rig.announce(&[&all[..], &reserved].concat());
    assert_eq!(
        rig.shown(),
        ["/admin/stock stock 2", "/admin admin 2", "/ shop 1"],
        "the intruder loses its path at once"
    );
    rig.announce(&[intruder, stock, ("shop", "/", 0)]);
    assert_eq!(rig.shown(), ["/ shop 1"], "the root covers everything");
}

#[test]
fn the_longest_path_wins() {
    let mut rig = Rig::new();
    rig.announce(&[("a", "/", 1), ("b", "/x", 2), ("c", "/x/y", 3)]);
    let table = rig.keeper.routes.table();
    for (request, service) in [("/", "a"), ("/xy", "a"), ("/x/z", "b"), ("/x/y/z", "c")] {
        let Some(Target::Pool(found)) = rig.keeper.routes.find(request) else {
            panic!("no service for {request}");
        };
        let route = table.iter().find(|route| Arc::ptr_eq(&route.pool, &found));
        assert_eq!(route.unwrap().service, service, "{request}");
    }
}

#[test]
fn a_claim_to_the_path_of_another_service_is_listed_while_it_lasts() {
    let mut rig = Rig::new();
    let all = [
        ("admin", "/admin", 0),
        ("shop", "/", 1),
        ("late", "/ /admin/login", 2),
    ];
    rig.announce(&all);
    assert_eq!(
        rig.rejected(),
        [
            "/: the path belongs to the service shop",
            "/admin/login: the path is reserved for the service admin"
        ]
    );
    rig.announce(&all[2..]);
    assert_eq!(rig.rejected(), [""; 0]);
}

#[test]
fn paths_beyond_the_limit_wait_for_room() {
    let mut rig = Rig::new();
    let paths: Vec<String> = (0..10_000).map(|at| format!("/p{at:04}")).collect();
    rig.announce(&[("many", &paths.join(" "), 0)]);
    assert_eq!(rig.shown().len(), ROUTES_MAX);
    assert_eq!(
        rig.rejected(),
        ["/p1024 /p1025 /p1026 /p1027 /p1028: the balancer has reached the limit of 1024 paths"]
    );
    rig.announce(&[("many", &paths[1..].join(" "), 0), ("other", "/p9999/x", 1)]);
    let shown = rig.shown();
    assert_eq!(
        (&*shown[0], &*shown[ROUTES_MAX - 1]),
        ("/p0001 many 1", "/p1024 many 1")
    );
    let refused = "/p9999/x: the path is reserved for the service many";
    assert_eq!(rig.rejected()[1], refused, "also without a route");
    rig.announce(&[("many", &paths[2..].join(" "), 0), ("other", "/p0001", 1)]);
    assert_eq!(
        rig.shown()[0],
        "/p0001 other 1",
        "a route that changes hands keeps its place"
    );
}

/// The service and number of announcements for each path, worked out from all announcements and the
/// previous routes.
fn expected(
    all: &[(&str, &str, i64)],
    before: &BTreeMap<Path, (String, usize)>,
) -> BTreeMap<Path, (String, usize)> {
    let claims = all
        .iter()
        .map(|(service, path, since)| (*service, path.parse::<Path>().unwrap(), *since));
    let claims: Vec<_> = claims.collect();
    let rank = |(service, path, since): &(&str, Path, i64)| {
        let is_holder = before
            .get(path)
            .is_some_and(|(holder, _)| holder == service);
        (!is_holder, *since, (*service).to_owned())
    };
    let route = |path: &Path| {
        let above = claims
            .iter()
            .filter(|(_, it, since)| *since == 0 && it.covers(path.as_str()));
        let reserved = above.min_by_key(|it| (std::cmp::Reverse(it.1.as_str().len()), rank(it)));
        let is_allowed = |service: &str| reserved.is_none_or(|it| it.0 == service);
        let allowed = claims.iter().filter(|it| it.1 == *path && is_allowed(it.0));
        let kept = before
            .get(path)
            .map(|it| &*it.0)
            .filter(|holder| is_allowed(holder));
        let owner = allowed
            .clone()
            .min_by_key(|it| rank(it))
            .map(|it| it.0)
            .or(kept)?;
        Some((
            path.clone(),
            (owner.to_owned(), allowed.filter(|it| it.0 == owner).count()),
        ))
    };
    claims
        .iter()
        .map(|it| &it.1)
        .chain(before.keys())
        .filter_map(route)
        .collect()
}

fn announcements() -> impl Strategy<Value = Vec<(&'static str, &'static str, i64)>> {
    let path = prop::sample::select(vec!["/", "/x", "/x/y", "/x/y/z", "/x-y"]);
    let one = (prop::sample::select(vec!["a", "b", "c"]), path, 0..3i64);
    prop::collection::vec(one, 0..6).prop_map(|mut all| {
        // A service has one key for reservations.
        let mut reserving = BTreeSet::new();
        all.retain(|(service, _, since)| *since > 0 || reserving.insert(*service));
        all
    })
}

proptest! {
    #[test]
    fn changes_lead_to_the_routes_that_the_rules_give(steps in prop::collection::vec(announcements(), 1..8)) {
        let mut rig = Rig::new();
        let mut routes = BTreeMap::new();
        for all in steps {
            rig.announce(&all);
            routes = expected(&all, &routes);
            let expected = routes.iter().map(|(path, (service, count))| format!("{path} {service} {count}"));
            prop_assert_eq!(BTreeSet::from_iter(rig.shown()), expected.collect::<BTreeSet<_>>());
        }
    }
}
