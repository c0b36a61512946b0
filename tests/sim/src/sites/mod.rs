//! Three sites and an object store: a primary with an archive, its standby, and room for a third
//! cluster.
//!
//! While `load` writes to every cluster that takes writes, and `faults` strike nodes, links, clocks
//! and the object store, an operator does some `drills`: the steps of the manual, and the wrong
//! ones that people take. The `ledger` knows what production must have, without asking the product
//! which history is which. In the end, the manual's steps must lead back to a primary with a
//! standby and an archive.

mod checks;
mod drills;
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
use self::{ledger::Ledger, objects::Objects, site::Site};
use crate::{
    net::{Net, Weather},
    random::Random,
    run::Outcome,
    settings::Outside,
    trace::Trace,
    verdict::Verdict,
};

const URL: &str = "file:///archive";
/// The primary, the standby, and a spare site.
const SITES: usize = 3;
const SPARE: usize = 2;
const DRILLS: usize = 2;

/// The error says which promise was broken.
type Checked<T = ()> = Result<T, String>;

/// What a seed chooses in advance.
#[derive(Debug)]
struct Setup {
    /// Whether standbys follow the archive, and not the primary.
    follows_archive: bool,
    /// The public key, if the archive is encrypted.
    recipient: Option<String>,
    retention: &'static str,
}

/// Everything in a run. It all happens in one task, so nothing is borrowed across an `await`.
struct World {
    trace: Arc<Trace>,
    verdict: Arc<Verdict>,
    net: Arc<Net>,
    objects: Arc<Objects>,
    /// The archive without faults, and with the key.
    archive: Archive,
    files: Box<Path>,
    setup: Setup,
    sites: Vec<Site>,
    random: RefCell<Random>,
    ledger: RefCell<Ledger>,
    /// The site whose cluster the operator takes for the primary.
    production: Cell<usize>,
    /// Whether production has said "Promoted", or was started as a primary, and nobody has asked
    /// another cluster to take over since.
    must_stay_writable: Cell<bool>,
    /// Each fault holds a read lock. A step takes the write lock to pause all faults.
    fault_lock: RwLock<()>,
    /// Objects vanish only while a primary could notice.
    may_lose_objects: Cell<bool>,
    may_compact: Cell<bool>,
    /// Whether leases and roles change in quick succession.
    is_busy: Cell<bool>,
    operations: Cell<u64>,
    faults: Cell<u64>,
}

/// Runs a seed. Must be called inside the simulation's runtime.
pub(crate) async fn play(seed: u64, files: &Path, shown: bool) -> Outcome {
    let first = Drill::ALL[(seed % Drill::ALL.len() as u64) as usize];
    let world = World::new(seed, first, files, shown).expect("the temporary folder can be written");
    world.trace.say(format_args!("{:?}", world.setup));
    let ended = tokio::select! {
        biased;
        ended = Box::pin(world.operate(first)) => ended,
        broken = Box::pin(world.keep_checking()) => Err(broken),
        _ = Box::pin(futures::future::join3(world.load(), world.strike(), world.strike())) => unreachable!("they never end"),
    };
    if let Err(what) = ended {
        world.verdict.violated(what);
    }
    let (trace, notes) = world.trace.hash();
    let outcome = Outcome {
        seed,
        trace,
        notes,
        simulated_ms: world.trace.now_ns() / 1_000_000,
        operations: world.operations.get(),
        acknowledged: world.ledger.borrow().acknowledged(),
        faults: world.faults.get(),
        power_cuts: world.sites.iter().map(|site| site.power_cuts.get()).sum(),
        violations: world.verdict.all(),
        ..Outcome::default()
    };
    // Skip the slow teardown, because the process is about to exit.
    std::mem::forget(world);
    outcome
}

impl World {
    #[expect(deprecated, reason = "age-keygen makes such keys by default")]
    fn new(seed: u64, first: Drill, files: &Path, shown: bool) -> io::Result<World> {
        let trace = Arc::new(Trace::new(shown));
        let verdict = Verdict::new(trace.clone());
        let mut random = Random::of(seed, "sites");
        let weather = Weather {
            delay_ms_min: 0,
            delay_ms_max: random.among(1..20),
            lost_percent: 0,
        };
        let net = Net::new(trace.clone(), Random::of(seed, "network"), weather.clone());
        let identity = age::x25519::Identity::generate();
        std::fs::write(files.join("key"), identity.to_string().expose_secret())?;
        let setup = Setup {
            follows_archive: first.follows_archive().unwrap_or(random.percent(50)),
            recipient: (first.needs_encryption() || random.percent(20))
                .then(|| identity.to_public().to_string()),
            retention: if random.percent(50) { "40s" } else { "1h" },
        };
        let objects = Objects::new(
            Random::of(seed, "objects"),
            setup.recipient.is_some(),
            verdict.clone(),
        );
        let mut archive = Archive::open(URL)
            .map_err(io::Error::other)?
            .decrypting(Identities::load(&files.join("key")).map_err(io::Error::other)?);
        kv_archive::internals::replace_store(&mut archive, objects.direct());
        let outside = Outside::with_store(files.to_owned(), {
            let objects = objects.clone();
            Arc::new(move |host| objects.link(Site::of_host(host)))
        });
        let site = |number| {
            let nodes = if number != SPARE && random.percent(25) {
                3
            } else {
                1
            };
            Site::new(
                number,
                nodes,
                &weather,
                (&net, &trace, &verdict),
                &outside,
                seed,
            )
        };
        Ok(World {
            sites: (0..SITES).map(site).collect(),
            random: RefCell::new(random),
            files: files.into(),
            ledger: RefCell::default(),
            production: Cell::new(0),
            must_stay_writable: Cell::new(true),
            fault_lock: RwLock::new(()),
            may_lose_objects: Cell::new(true),
            may_compact: Cell::new(true),
            is_busy: Cell::new(false),
            operations: Cell::new(0),
            faults: Cell::new(0),
            trace,
            verdict,
            net,
            objects,
            archive,
            setup,
        })
    }

    async fn operate(&self, first: Drill) -> Checked {
        self.set_up().await?;
        let mut drill = first;
        for _ in 0..DRILLS {
            self.pause(0..8_000).await;
            self.trace.say(format_args!("DRILL {drill:?}"));
            self.drill(drill)
                .await
                .map_err(|what| format!("{drill:?}: {what}"))?;
            self.repair()
                .await
                .map_err(|what| format!("after {drill:?}: {what}"))?;
            drill = *self.random.borrow_mut().pick(&Drill::ALL);
        }
        let _faults_paused = self.fault_lock.write().await;
        self.check_end()
            .await
            .map_err(|what| format!("in the end: {what}"))
    }

    fn percent(&self, percent: u64) -> bool {
        self.random.borrow_mut().percent(percent)
    }

    fn among(&self, range: std::ops::Range<u64>) -> u64 {
        self.random.borrow_mut().among(range)
    }

    async fn pause(&self, range_ms: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.among(range_ms))).await;
    }

    fn primary(&self) -> &Site {
        &self.sites[self.production.get()]
    }

    /// The other site of the pair.
    fn standby(&self) -> &Site {
        &self.sites[1 - self.production.get()]
    }
}
