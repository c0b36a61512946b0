"""What the nightly run consists of. docs/internals/verification.md describes each method.

A section is a named group of tests, such as "fuzzing", and a step is one of its commands.
A drill is a test that injects faults into a real cluster. A plan is the saved input of one run of
the simulation, and a planted mistake is a deliberate bug that the tests must find.
"""

import json
import os
import subprocess
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from pathlib import Path
from random import Random

from chart_trial.images import EARLIER_RELEASE
from chart_trial.scenarios import SCENARIOS
from failover.main import SOURCES
from failover.pair import DRILLS
from launcher.processes import ROOT, Failure
from outages.faults import FAULTS
from outages.survival.scenarios import OUTAGES
from runbooks import book
from runbooks.catalog import UNTESTABLE_RUNBOOKS
from ten_years.settings import DEPLOYMENTS

from .model import Section, SectionContext, Step

TARGET_DIR = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
SIMULATION_BINARY = TARGET_DIR / "ci/quorate-sim"
NEXTEST_FLAGS = ["--cargo-profile", "ci", "--workspace", "--locked", "--tests"]
CORES = os.cpu_count() or 1
# Steps that take a time limit get at most this, so that an interruption loses little work.
STEP_SECONDS_MAX = 300
TESTS_PER_STEP = 8
# A shell expression for the program of the latest release, which is built on first use.
EARLIER_BINARY = (
    f'"${{AGAINST_BINARY:-$(. scripts/lib/cluster.sh && binary_of {EARLIER_RELEASE} ci)}}"'
)
BUILD_EARLIER_RELEASE = ["bash", "-c", f"test -x {EARLIER_BINARY}"]
INSTALL_CLIENTS = ["scripts/lib/outages/programs/install"]
CHECK_MACOS = ["scripts/lib/nightly/macos"]
MINIMAL_BUILD_SCRIPT = "scripts/lib/nightly/minimal"
# An unoptimized program takes hours for ten years. A program that the user has named is not built.
GIVEN_BINARY = os.environ.get("QUORATE_BINARY")
OPTIMIZED_BINARY = GIVEN_BINARY or str(TARGET_DIR / "release/quorate")
# With the wrapper that scripts/test sets for clippy, cargo would not reuse a user's release build.
BUILD_OPTIMIZED = [
    *("env", "RUSTC_WORKSPACE_WRAPPER="),
    *("cargo", "build", "--release", "--locked", "--bin", "quorate"),
]
# The one name for --plant that the simulation does not know.
PLANTED_LEAK = "leak"


def _shuffled(context: SectionContext, names: Iterable[str]) -> list[str]:
    """Orders names by the run's seed, so that each gets other neighbours and worker threads."""
    ordered = sorted(names)
    Random(context.seed("order")).shuffle(ordered)
    return ordered


def _worker_threads_env(context: SectionContext, index: int) -> dict[str, str]:
    """Every other step has four worker threads per node, as on a server with eight cores."""
    return {"TOKIO_WORKER_THREADS": "4"} if (context.run_seed + index) % 2 else {}


def _out_flag(context: SectionContext, step: str) -> list[str | Path]:
    """The flag --out, with a new folder for each attempt at a step.

    Drills refuse a folder that is not empty, and an interrupted step leaves one.
    """
    folder = context.folder / step
    attempt = 1
    while (folder / str(attempt)).exists():
        attempt += 1
    return ["--out", folder / str(attempt)]


def _time_limit_seconds(context: SectionContext) -> str:
    return str(max(1, min(STEP_SECONDS_MAX, round(context.seconds_left()))))


def _runner_flags(section: str) -> list[str]:
    """Runs test binaries through `test-runner`, which selects the tests of `section`."""
    return ["--config", f"target.'cfg(unix)'.runner = ['scripts/helpers/test-runner', '{section}']"]


def _nextest_command(filterset: str, *options: str) -> list[str]:
    return [
        "cargo",
        "nextest",
        "run",
        *NEXTEST_FLAGS,
        "--color",
        "never",
        "-E",
        filterset,
        *options,
    ]


def split_into_batches(tests: list[str]) -> list[list[str]]:
    """Divides tests into steps.

    A test in containers gets a step of its own, because its cluster would get too little CPU time
    next to other tests.
    """
    batches: list[list[str]] = []
    current_batch: list[str] = []
    for test in tests:
        if "test(=containers::" in test:
            batches.append([test])
        elif 0 < len(current_batch) < TESTS_PER_STEP:
            current_batch.append(test)
        else:
            current_batch = [test]
            batches.append(current_batch)
    return batches


def _steps_from_sections_txt(section: str) -> Callable[[SectionContext], list[Step]]:
    """The tests that tests/sections.txt assigns to a section."""

    def steps(context: SectionContext) -> list[Step]:
        command = [
            "cargo",
            "nextest",
            "list",
            *NEXTEST_FLAGS,
            *_runner_flags(section),
            "--message-format",
            "json",
            "--cargo-quiet",
        ]
        listing = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
        suites = json.loads(listing.stdout)["rust-suites"] if listing.returncode == 0 else {}
        tests = [
            f"(binary_id(={binary}) & test(={test}))"
            for binary, suite in suites.items()
            for test in suite["testcases"]
        ]
        if not tests:
            raise Failure(f"cannot list the tests of the section {section}")

        batches = split_into_batches(_shuffled(context, tests))
        options = [*_runner_flags(section), "--test-threads", str(2 * CORES)]
        return [
            Step(
                str(index),
                _nextest_command(" | ".join(batch), *options),
                amount=len(batch),
                tests=batch,
            )
            for index, batch in enumerate(batches)
        ]

    return steps


def _larger_test_steps(context: SectionContext) -> list[Step]:
    seed = str(context.seed("tests"))
    tests = {
        "archive": ("package(kv-archive) & binary(simulation)", {"QUORATE_ARCHIVE_SEEDS": "100"}),
        "bit-flips": (
            "package(kv-store) & binary(it) & test(/^damage::/)",
            {"QUORATE_FLIPS": "1000"},
        ),
        "disk-space": (
            "package(kv-store) & binary(it) & test(/^space::/)",
            {"QUORATE_SOAK_SECONDS": "60", "QUORATE_SEED": seed},
        ),
        "churn": (
            "binary(system) & test(/^churn::/)",
            {"QUORATE_CHURN": "30", "QUORATE_CHURN_SEED": seed},
        ),
        "check-perf": ("binary(system) & test(/^etcdctl::check/)", {"QUORATE_CHECK_PERF": "1"}),
        "openapi": (
            "binary(system) & test(/^surface::openapi/)",
            {"QUORATE_OPENAPI_CASES": "30", "QUORATE_OPENAPI_SEED": seed},
        ),
        "checkers": ("package(quorate-checkers) & test(two_million_operations)", {}),
    }

    options = ["--profile", "nightly", "--run-ignored", "all"]
    steps = {
        name: Step(name, _nextest_command(filterset, *options), variables)
        for name, (filterset, variables) in tests.items()
    }
    steps["later-etcd"] = Step("later-etcd", ["scripts/test", "later-etcd"])
    return [steps[name] for name in _shuffled(context, steps)]


def _unfixed_plan_steps(context: SectionContext) -> list[Step]:
    """Replays the plans of the simulation that have failed, and are not fixed yet.

    If there are none, it replays a folder without plans, so that the section counts as run.
    """
    folder = ROOT / "tests/sim/regressions/open"
    if any(folder.glob("*.json")):
        return [Step("replay", [SIMULATION_BINARY, "replay", folder], amount=None)]

    # A step that does not declare its amount fails if it reports no work.
    return [Step("replay", [SIMULATION_BINARY, "replay", context.folder], amount=0)]


def _outage_steps(context: SectionContext) -> list[Step]:
    return [
        Step(
            name,
            ["scripts/chaos/outages", "--faults", name, *_out_flag(context, name)],
            _worker_threads_env(context, index),
        )
        for index, name in enumerate(_shuffled(context, FAULTS))
    ]


def _client_survival_steps(context: SectionContext) -> list[Step]:
    """Each step tests the client libraries in one outage, with and without a proxy and TLS."""
    return [
        Step(
            name,
            ["scripts/chaos/outages", "--clients", name, *_out_flag(context, name)],
            _worker_threads_env(context, index),
        )
        for index, name in enumerate(_shuffled(context, OUTAGES))
    ]


def _failover_steps(context: SectionContext) -> list[Step]:
    # A source is what the standby follows: the primary cluster or its archive.
    names = [f"{drill}.{source}" for drill in DRILLS for source in SOURCES]

    steps = []
    for index, name in enumerate(_shuffled(context, names)):
        drill, source = name.split(".")
        seed = str(context.seed(name))
        options = ["--drills", drill, "--rounds", "1", "--source", source, "--seed", seed]
        command = ["scripts/chaos/failover", *options, *_out_flag(context, name)]
        steps.append(Step(name, command, _worker_threads_env(context, index)))
    return steps


def _runbook_steps(context: SectionContext) -> list[Step]:
    names = (runbook.name for runbook in book.read() if runbook.heading not in UNTESTABLE_RUNBOOKS)
    return [
        Step(
            name,
            ["scripts/chaos/runbooks", "--only", name, *_out_flag(context, name)],
            _worker_threads_env(context, index),
        )
        for index, name in enumerate(_shuffled(context, names))
    ]


def _kubernetes_steps(context: SectionContext) -> list[Step]:
    runs = {
        # --short injects each fault only once. The store "balancer" is Quorate behind its balancer.
        "short": ["--short"],
        "quorate": ["--stores", "quorate"],
        "balancer": ["--stores", "balancer"],
    }
    return [
        Step(name, ["scripts/kubernetes", *options], _worker_threads_env(context, index))
        for index, (name, options) in enumerate(runs.items())
    ]


def _helm_chart_steps(context: SectionContext) -> list[Step]:
    return [
        Step(
            name, ["bash", "-c", f"AGAINST_BINARY={EARLIER_BINARY} exec scripts/chart-trial {name}"]
        )
        for name in _shuffled(context, SCENARIOS)
    ]


def _arm64_steps(_context: SectionContext) -> list[Step]:
    return [
        Step(name, ["scripts/lib/nightly/arm64", name])
        for name in ["demo", "formats", "log", "store"]
    ]


def _macos_steps(_context: SectionContext) -> list[Step]:
    """The same command prepares the section, so that compiling is outside the budget."""
    return [Step("check", CHECK_MACOS)]


def _minimal_build_steps(context: SectionContext) -> list[Step]:
    return [Step("system", [MINIMAL_BUILD_SCRIPT, *_out_flag(context, "system")])]


def _fuzzing_steps(context: SectionContext) -> list[Step]:
    corpus = ROOT / "tests/fuzzing/fuzz/corpus"
    targets = _shuffled(context, (path.name for path in corpus.iterdir()))

    # A fifth of the time is left for starting the targets.
    seconds = str(max(1, int(0.8 * context.seconds_left() / len(targets))))
    return [
        Step(name, ["scripts/fuzz", "--libfuzzer", name, "--seconds", seconds]) for name in targets
    ]


def _property_test_steps(context: SectionContext) -> Iterator[Step]:
    for index in count():
        variables = {"PROPTEST_RNG_SEED": str(context.seed(index)), "TEST_PROFILE": "ci"}
        yield Step(str(index), ["scripts/test", "quick", "slow"], variables)


def _etcd_comparison_steps(context: SectionContext) -> Iterator[Step]:
    sequences = 100
    for index in count():
        variables = {"QUORATE_SEED": str(context.seed(index)), "QUORATE_SEQUENCES": str(sequences)}
        test = _nextest_command(
            "package(kv-node-tests) & test(the_same_answers_as_etcd)", "--profile", "nightly"
        )
        yield Step(
            str(index),
            # scripts/oracle installs a release of etcd, and prints its directory.
            ["bash", "-c", 'ETCD=${ETCD:-$(scripts/oracle 3.5)/etcd} exec "$@"', "bash", *test],
            variables,
            amount=sequences,
        )


def _upgrade_steps(context: SectionContext) -> Iterator[Step]:
    for index in count():
        options = ["--seed", str(context.seed(index)), *_out_flag(context, str(index))]
        script = f'exec scripts/chaos/run upgrade --binary {EARLIER_BINARY} "$@"'
        yield Step(
            str(index),
            ["bash", "-c", script, "bash", *options],
            _worker_threads_env(context, index),
        )


def _system_upgrade_steps(context: SectionContext) -> list[Step]:
    script = f'AGAINST_BINARY={EARLIER_BINARY} exec "$@"'
    return [
        Step(
            name,
            ["bash", "-c", script, "bash", f"scripts/chaos/{name}", *_out_flag(context, name)],
            _worker_threads_env(context, index),
        )
        for index, name in enumerate(["upgrade-system", "upgrade-compose"])
    ]


def _ten_year_steps(context: SectionContext) -> list[Step]:
    plant_flags = ["--plant-leak"] if context.plant == PLANTED_LEAK else []
    steps = []
    for name in _shuffled(context, DEPLOYMENTS):
        options = ["--settings", name, "--seed", str(context.seed(name)), *plant_flags]
        command = ["scripts/chaos/ten-years", *options, *_out_flag(context, name)]
        steps.append(Step(name, command, {"QUORATE_BINARY": OPTIMIZED_BINARY}))
    return steps


def _chaos_steps(context: SectionContext) -> Iterator[Step]:
    # The number of runs is odd, so that each alternates between both worker thread settings.
    runs = [
        ["soak", "--seconds", "45"],
        ["lose-cluster"],
        # --diagnosis also checks that `quorate status` reports each fault.
        ["soak", "--seconds", "45", "--diagnosis"],
    ]
    for index in count():
        script, *options = runs[index % len(runs)]
        options += ["--seed", str(context.seed(index))]
        yield Step(
            f"{index}-{script}",
            [f"scripts/chaos/{script}", *options, *_out_flag(context, str(index))],
            _worker_threads_env(context, index),
        )


def _frontend_fault_steps(context: SectionContext) -> list[Step]:
    faults = [
        "kill-webapp",
        "pause-webapp",
        "add-webapp",
        "remove-webapp",
        "kill-balancer",
        "restart-balancer",
    ]

    steps = []
    for index, name in enumerate(_shuffled(context, faults)):
        options = ["--rounds", "3", "--seed", str(context.seed(name)), *_out_flag(context, name)]
        steps.append(
            Step(name, [f"scripts/chaos/{name}", *options], _worker_threads_env(context, index))
        )
    return steps


def _power_cut_steps(context: SectionContext) -> Iterator[Step]:
    cuts = 9
    for index in count():
        seed = str(context.seed(index))
        options = ["--rounds", str(cuts), "--seed", seed, *_out_flag(context, str(index))]
        yield Step(
            str(index),
            ["scripts/chaos/power-cut", *options],
            _worker_threads_env(context, index),
            amount=cuts,
        )


def _disk_fault_steps(context: SectionContext) -> Iterator[Step]:
    """Each step runs the cases of the disk fault test for one cluster size.

    A step gets up to half an hour, because each new step starts again with the first cases.
    """
    for index in count():
        # A single node gets half of the remaining time, and then three nodes get the rest.
        size, share = (1, 0.5) if index % 2 == 0 else (3, 1.0)
        seconds = min(1800, context.seconds_left() * share)
        settings = {
            "SEED": context.seed(index),
            "GROUPS": f"^{size}/",
            "SECONDS": max(10, round(seconds)),
        }
        variables = {f"QUORATE_SWEEP_{name}": str(value) for name, value in settings.items()}

        test = _nextest_command(
            "binary(system) & test(=disk::long::every_case)",
            "--profile",
            "nightly",
            "--run-ignored",
            "only",
            "--no-capture",
        )
        yield Step(
            str(index), test, variables | _worker_threads_env(context, index // 2), amount=None
        )


def _simulation_section(
    name: str, description: str, budget_minutes: int, mode_flags: list[str]
) -> Section:
    """A section that keeps running the simulation with new seeds."""

    def steps(context: SectionContext) -> Iterator[Step]:
        mistake = None if context.plant == PLANTED_LEAK else context.plant
        plant_flags = ["--plant", mistake] if mistake else []
        for index in count():
            seed = str(context.seed(index))
            options = [
                "--from",
                seed,
                "--budget",
                _time_limit_seconds(context),
                "--jobs",
                str(CORES),
            ]
            yield Step(
                str(index),
                [
                    SIMULATION_BINARY,
                    "simulate",
                    *mode_flags,
                    *options,
                    *plant_flags,
                    # Saves the plan of each failing seed in this folder.
                    "--keep",
                    context.folder,
                ],
                amount=None,
            )

    return Section(
        name,
        f"new seeds of the simulation: {description}",
        budget_minutes=budget_minutes,
        unit="seeds",
        steps=steps,
    )


# Most sections with fixed lists come first, so that the endless ones can use the time that is left
# over. Sections whose steps take minutes come last, because one such step could use up a short
# budget.
SECTIONS = [
    Section(
        "tests",
        "the tests that tests/sections.txt leaves to this run",
        budget_minutes=11,
        unit="tests",
        steps=_steps_from_sections_txt("nightly"),
    ),
    Section(
        "planted",
        "the tests must find each planted mistake",
        budget_minutes=4,
        unit="tests",
        steps=_steps_from_sections_txt("planted"),
    ),
    Section(
        "open-plans",
        "plans of the simulation that have failed, and are not fixed yet",
        budget_minutes=1,
        unit="plans",
        steps=_unfixed_plan_steps,
    ),
    Section(
        "larger",
        "ordinary tests with more cases, or with a later etcd",
        budget_minutes=6,
        unit="tests",
        steps=_larger_test_steps,
    ),
    Section(
        "outages",
        "partial faults of real links and disks, with limits for each pause",
        budget_minutes=7,
        unit="faults",
        steps=_outage_steps,
    ),
    Section(
        "clients",
        "uses of six clients that survive an outage on etcd must survive it, in four setups",
        budget_minutes=5,
        unit="outages",
        steps=_client_survival_steps,
        preparation=INSTALL_CLIENTS,
    ),
    Section(
        "failover",
        "drills of a primary, a standby and an archive",
        budget_minutes=6,
        unit="drills",
        steps=_failover_steps,
    ),
    Section(
        "runbooks",
        "each runbook of the manual",
        budget_minutes=8,
        unit="runbooks",
        steps=_runbook_steps,
    ),
    Section(
        "arm64",
        "the demo, formats, log and store under qemu-user",
        budget_minutes=6,
        unit="parts",
        steps=_arm64_steps,
        preparation=["scripts/lib/nightly/arm64", "build"],
    ),
    Section(
        "macos",
        "`cargo check` for macOS",
        budget_minutes=1,
        unit="checks",
        steps=_macos_steps,
        preparation=CHECK_MACOS,
    ),
    Section(
        "fuzzing",
        "each decoder, with libFuzzer",
        budget_minutes=4,
        unit="targets",
        steps=_fuzzing_steps,
        preparation=["scripts/fuzz", "--libfuzzer", "--build"],
    ),
    Section(
        "minimal",
        "a whole system on the build with --no-default-features",
        budget_minutes=2,
        unit="runs",
        steps=_minimal_build_steps,
        preparation=[MINIMAL_BUILD_SCRIPT, "build"],
    ),
    Section(
        "system-upgrade",
        "a whole system from the latest release, with a rollback, and Compose on its volume",
        budget_minutes=3,
        unit="drills",
        steps=_system_upgrade_steps,
        preparation=BUILD_EARLIER_RELEASE,
    ),
    Section(
        "etcd",
        "new sequences of requests, compared with etcd",
        budget_minutes=2,
        unit="sequences",
        steps=_etcd_comparison_steps,
        preparation=["scripts/oracle", "3.5"],
    ),
    Section(
        "upgrade",
        "rolling upgrades from the latest release",
        budget_minutes=2,
        unit="upgrades",
        steps=_upgrade_steps,
        preparation=BUILD_EARLIER_RELEASE,
    ),
    Section(
        "chaos",
        "random faults on real processes, and the loss of a cluster",
        budget_minutes=3,
        unit="runs",
        steps=_chaos_steps,
    ),
    Section(
        "frontend",
        "each fault of the balancer and the web apps",
        budget_minutes=1,
        unit="faults",
        steps=_frontend_fault_steps,
    ),
    Section(
        "power-cuts", "power cuts on ext4", budget_minutes=2, unit="cuts", steps=_power_cut_steps
    ),
    Section(
        "disk",
        "failed file operations and damaged files",
        budget_minutes=4,
        unit="cases",
        steps=_disk_fault_steps,
    ),
    _simulation_section("sim", "random faults", budget_minutes=2, mode_flags=["--seconds", "60"]),
    _simulation_section(
        "sim-busy", "a busy machine", budget_minutes=2, mode_flags=["--busy", "--seconds", "60"]
    ),
    _simulation_section(
        "sim-damage", "damaged stores", budget_minutes=2, mode_flags=["--damage", "--seconds", "60"]
    ),
    _simulation_section(
        "sim-operators",
        "undo, revert and import",
        budget_minutes=2,
        mode_flags=["--operators", "--seconds", "60"],
    ),
    _simulation_section(
        "sim-quotas",
        "prefix quotas, TTL keys and leases",
        budget_minutes=1,
        mode_flags=["--quotas", "--seconds", "60"],
    ),
    _simulation_section(
        "sim-outage",
        "a majority serves while faults last",
        budget_minutes=2,
        mode_flags=["--outage"],
    ),
    _simulation_section(
        "sim-sites", "archive and failover", budget_minutes=2, mode_flags=["--sites"]
    ),
    _simulation_section(
        "sim-restores", "emptied and restored disks", budget_minutes=2, mode_flags=["--restores"]
    ),
    Section(
        "kubernetes",
        "Kubernetes' control plane under faults",
        budget_minutes=9,
        unit="runs",
        steps=_kubernetes_steps,
    ),
    Section(
        "chart",
        "the scenarios of the Helm chart",
        budget_minutes=16,
        unit="scenarios",
        steps=_helm_chart_steps,
        preparation=BUILD_EARLIER_RELEASE,
    ),
    Section(
        "ten-years",
        "the shipped settings with a jumping clock: nothing may grow but the data",
        budget_minutes=30,
        unit="runs",
        steps=_ten_year_steps,
        preparation=() if GIVEN_BINARY else BUILD_OPTIMIZED,
    ),
    Section(
        "properties",
        "`scripts/test quick slow` with new seeds for the property tests",
        budget_minutes=2,
        unit="runs",
        steps=_property_test_steps,
    ),
]
