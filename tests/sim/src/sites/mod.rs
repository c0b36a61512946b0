//! Three sites and an object store: a primary with an archive, its standby, and room for a third
//! cluster.
//!
//! `load` writes to every cluster that accepts writes, and `faults` disturbs nodes, links, clocks
//! and the object store. Meanwhile a simulated operator runs `drills`: incidents that are handled
//! with the documented procedures, or with common mistakes. The `ledger` independently records the
//! writes that the primary must have. After each drill, the documented procedures must lead back to
//! a primary with a standby and an archive.
//!
//! `Weather` is the delay and packet loss of the network. The `Verdict` collects violations.

mod checks;
mod drills;
mod earlier_copies;
mod faults;
mod ledger;
mod load;
mod objects;
mod older_disks;
mod operator;
mod site;

use std::{
    cell::{Cell, RefCell},
    io,
    path::Path,
    sync::Arc,
    time::Duration,
};

use age::secrecy::ExposeSecret;
use kv_archive::{Archive, Identities};
use tokio::{sync::RwLock, time::sleep};

pub use self::drills::Drill;
use self::{
    ledger::Ledger,
    objects::SimObjectStore,
    site::{Site, SiteEnv},
};
use crate::{
    net::{Net, Weather},
    random::Random,
    run::Outcome,
    settings::ExternalStorage,
    trace::Trace,
    verdict::Verdict,
};

const ARCHIVE_URL: &str = "file:///archive";
/// The private key from the tests of the `age` crate.
const TEST_KEY: &str = "AGE-SECRET-KEY-1GQ9778VQXMMJVE8SK7J6VT8UJ4HDQAJUVSFCWCM02D8GEWQ72PVQ2Y5J33";
/// The primary, the standby, and a spare site.
const SITE_COUNT: usize = 3;
const SPARE_SITE: usize = 2;
const DRILLS_PER_RUN: usize = 2;

/// The error says which guarantee was violated.
type CheckResult<T = ()> = Result<T, String>;

/// What a seed chooses in advance.
#[derive(Debug)]
struct Setup {
    /// Whether standbys follow the archive, and not the primary.
    follows_archive: bool,
    /// The public key, if the archive is encrypted.
    recipient: Option<String>,
    /// The value of `--archive-retention`.
    retention: &'static str,
}

/// Everything in a run. It all happens in one task, so nothing is borrowed across an `await`.
struct World {
    trace: Arc<Trace>,
    verdict: Arc<Verdict>,
    net: Arc<Net>,
    object_store: Arc<SimObjectStore>,
    /// Access to the archive for checks and restores. It bypasses faults, and can decrypt.
    archive: Archive,
    temp_dir: Box<Path>,
    setup: Setup,
    sites: Vec<Site>,
    random: RefCell<Random>,
    ledger: RefCell<Ledger>,
    /// The site that the operator regards as the primary.
    primary_site_number: Cell<usize>,
    /// Whether no promotion has been requested since the primary was started or promoted.
    must_stay_writable: Cell<bool>,
    /// Each fault holds a read lock. A step takes the write lock to pause all faults.
    fault_lock: RwLock<()>,
    /// Whether faults may delete objects from the archive. Drills turn this off while no primary
    /// could notice and repair the loss.
    may_lose_objects: Cell<bool>,
    /// Whether the background load compacts. Some drills turn this off while they run.
    may_compact: Cell<bool>,
    /// Whether the background load creates leases and roles in quick succession.
    has_metadata_churn: Cell<bool>,
    operation_count: Cell<u64>,
    fault_count: Cell<u64>,
}

/// Runs a seed. Must be called inside the simulation's runtime.
pub(crate) async fn run(seed: u64, temp_dir: &Path, is_verbose: bool) -> Outcome {
    let first_drill = Drill::ALL[(seed % Drill::ALL.len() as u64) as usize];
    let world = World::new(seed, first_drill, temp_dir, is_verbose)
        .expect("the temporary folder can be written");
    world.trace.log(format_args!("{:?}", world.setup));

    // `inject_faults` runs twice, so that faults overlap.
    let result = tokio::select! {
        biased;
        result = Box::pin(world.run_drills(first_drill)) => result,
        failure = Box::pin(world.monitor_primary_role()) => Err(failure),
        _ = Box::pin(futures::future::join3(world.run_load(), world.inject_faults(), world.inject_faults())) => unreachable!("they never end"),
    };
    if let Err(violation) = result {
        world.verdict.add_violation(violation);
    }

    let (trace_hash, event_count) = world.trace.hash_and_event_count();
    let outcome = Outcome {
        seed,
        trace: trace_hash,
        notes: event_count,
        simulated_ms: world.trace.now_ns() / 1_000_000,
        operations: world.operation_count.get(),
        acknowledged: world.ledger.borrow().acknowledged_count(),
        faults: world.fault_count.get(),
        power_cuts: world.sites.iter().map(|site| site.power_cuts.get()).sum(),
        violations: world.verdict.violations(),
        ..Outcome::default()
    };

    // Skip the slow teardown, because the process is about to exit.
    std::mem::forget(world);
    outcome
}

impl World {
    fn new(seed: u64, first_drill: Drill, temp_dir: &Path, is_verbose: bool) -> io::Result<World> {
        let trace = Arc::new(Trace::new(is_verbose));
        let verdict = Verdict::new(trace.clone());
        let mut random = Random::for_purpose(seed, "sites");
        let weather = Weather {
            delay_ms_min: 0,
            delay_ms_max: random.in_range(1..20),
            lost_percent: 0,
        };
        let net = Net::new(
            trace.clone(),
            Random::for_purpose(seed, "network"),
            weather.clone(),
        );

        // The cluster records its public key in the log, so a random one would make runs differ.
        let identity: age::x25519::Identity = TEST_KEY.parse().expect("the key is valid");
        std::fs::write(temp_dir.join("key"), identity.to_string().expose_secret())?;
        let setup = Setup {
            follows_archive: first_drill
                .must_follow_archive()
                .unwrap_or(random.chance_percent(50)),
            recipient: (first_drill.needs_encryption() || random.chance_percent(20))
                .then(|| identity.to_public().to_string()),
            retention: if random.chance_percent(50) {
                "40s"
            } else {
                "1h"
            },
        };

        let object_store = SimObjectStore::new(
            Random::for_purpose(seed, "objects"),
            setup.recipient.is_some(),
            verdict.clone(),
        );
        let mut archive = Archive::open(ARCHIVE_URL)
            .map_err(io::Error::other)?
            .decrypting(Identities::load(&temp_dir.join("key")).map_err(io::Error::other)?);
        archive.replace_store(object_store.without_faults());
        let storage = ExternalStorage::with_store(temp_dir.to_owned(), {
            let object_store = object_store.clone();
            Arc::new(move |host| object_store.for_site(Site::number_for_host(host)))
        });

        let env = SiteEnv {
            net: &net,
            trace: &trace,
            verdict: &verdict,
            storage: &storage,
            seed,
        };
        let mut sites = Vec::new();
        for number in 0..SITE_COUNT {
            let node_count = if number != SPARE_SITE && random.chance_percent(25) {
                3
            } else {
                1
            };
            sites.push(Site::new(number, node_count, &weather, &env));
        }

        Ok(World {
            sites,
            random: RefCell::new(random),
            temp_dir: temp_dir.into(),
            ledger: RefCell::default(),
            primary_site_number: Cell::new(0),
            must_stay_writable: Cell::new(true),
            fault_lock: RwLock::new(()),
            may_lose_objects: Cell::new(true),
            may_compact: Cell::new(true),
            has_metadata_churn: Cell::new(false),
            operation_count: Cell::new(0),
            fault_count: Cell::new(0),
            trace,
            verdict,
            net,
            object_store,
            archive,
            setup,
        })
    }

    async fn run_drills(&self, first_drill: Drill) -> CheckResult {
        self.set_up().await?;

        let mut drill = first_drill;
        for _ in 0..DRILLS_PER_RUN {
            self.sleep_random_ms(0..8_000).await;
            self.trace.log(format_args!("DRILL {drill:?}"));
            self.run_drill(drill)
                .await
                .map_err(|violation| format!("{drill:?}: {violation}"))?;
            self.return_to_normal_operation()
                .await
                .map_err(|violation| format!("after {drill:?}: {violation}"))?;
            drill = *self.random.borrow_mut().pick(&Drill::ALL);
        }

        let _faults_paused = self.fault_lock.write().await;
        self.check_final_state()
            .await
            .map_err(|violation| format!("in the end: {violation}"))
    }

    fn chance_percent(&self, percent: u64) -> bool {
        self.random.borrow_mut().chance_percent(percent)
    }

    fn random_in(&self, range: std::ops::Range<u64>) -> u64 {
        self.random.borrow_mut().in_range(range)
    }

    async fn sleep_random_ms(&self, range_ms: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random_in(range_ms))).await;
    }

    fn primary(&self) -> &Site {
        &self.sites[self.primary_site_number.get()]
    }

    /// Sites 0 and 1 take turns as the primary. This returns the other one.
    fn standby(&self) -> &Site {
        &self.sites[1 - self.primary_site_number.get()]
    }
}
