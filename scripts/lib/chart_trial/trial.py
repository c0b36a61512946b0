"""One run of a scenario: its load, its steps, and the checks that all scenarios end with.

The history records the clients' requests and responses. The checkers of `quorate chaos` test it for
violations of consistency.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from kube.logs import KEPT_LOGS
from launcher import binaries
from launcher.history import History
from launcher.processes import Failure, log_progress

from .load import SCENARIO_CLIENT_ID, Load
from .namespace import Namespace
from .network import AddressFamily
from .release import Release, Values

RESULTS_FOLDER = KEPT_LOGS / "chart-trial"
INITIAL_KEY_PREFIX = "first/"
WRITES_PER_STEP_MIN = 30


class Trial:
    def __init__(self, namespace: Namespace, family: AddressFamily) -> None:
        self.family = family
        self.processes = namespace.processes
        self.namespace = namespace
        self.history = History(INITIAL_KEY_PREFIX)
        self.load = Load(self.history)
        # Tells the checkers that some nodes have run an older release.
        self.has_older_release = False
        self._results_folder = RESULTS_FOLDER / namespace.name
        self._step_reports: list[str] = []
        self._acknowledged_writes = 0

    def run(self, scenario: Callable[["Trial"], None]) -> None:
        """Runs a scenario, and writes its verdict to a file.

        A `Failure` in the scenario only becomes its verdict, so that later scenarios still run.
        """
        self._results_folder.mkdir(parents=True)
        self.namespace.create()
        self.processes.checks.append(self._check_load_and_restarts)

        try:
            scenario(self)
            self._check_load_and_restarts()
            verdict = f"PASSED: {self._acknowledged_writes} acknowledged writes"
        except Failure as failure:
            verdict = f"FAILED: {failure}"

        self.processes.checks.remove(self._check_load_and_restarts)
        self.load.stop()
        log_progress(verdict)
        (self._results_folder / "verdict.txt").write_text(
            "\n".join([verdict, *self._step_reports, ""])
        )
        (self._results_folder / "events.txt").write_text(self.namespace.kubectl("get", "events"))
        self.namespace.delete()

    def new_release(self, values: Values | None = None, name: str = "quorate") -> Release:
        return Release(self.namespace, name, values or {})

    def install(self, release: Release) -> Release:
        """Installs a release and waits for it. The clients start before the pods are ready."""
        with self.step(f"installing {release.name}"):
            release.apply()
            self.load.add_writers(release.service_client)
            self.load.add_anonymous_reader(release.service_client(is_anonymous=True))
            release.wait_until_ready()
            release.wait_for_members()
        return release

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Wraps a step of a scenario. Afterwards, waits for more writes and reports its impact."""
        log_progress(f"  {what}")
        began = self.history.now()
        yield

        target_count = len(self.history.acknowledged) + WRITES_PER_STEP_MIN
        self.processes.wait_until(
            "writes succeed", lambda: len(self.history.acknowledged) >= target_count
        )

        # The history calls any period of disruption a fault.
        fault = {"what": what, "start_ns": began, "end_ns": self.history.now()}
        self.history.faults.append(fault)
        errors = self.history.errors(fault)
        impact = (
            f"longest pause of writes {self.history.longest_pause(fault):.1f} s, "
            f"{errors.total()} calls failed"
        )
        log_progress(f"    {impact}")
        self._step_reports += [
            f"{what}: {impact}",
            *(f"  {number} times {error}" for error, number in errors.most_common()),
        ]

    def stop_load_and_check_data(self, *releases: Release) -> None:
        """Stops the load, and checks that no write is lost and that all nodes have the same data.

        The first release is the primary; others are its standbys.
        """
        log_progress("  checking")
        self.load.stop()
        self.load.check()

        primary, history = releases[0], self.history
        for pod in primary.pod_names:
            all_keys = primary.wait_for(
                f"{pod} returns all keys",
                partial(history.read_all, SCENARIO_CLIENT_ID, primary.pod_client(pod)),
            )
            history.require_writes(pod, all_keys)

        revision = int(all_keys["header"]["revision"])
        hashes = {}
        for release in releases:
            release.wait_for_members()
            for pod in release.pod_names:
                hashes[pod] = release.wait_for(
                    f"{pod} has revision {revision}",
                    partial(history.hash, SCENARIO_CLIENT_ID, release.pod_client(pod), revision),
                )["hash"]
        if len(set(hashes.values())) != 1:
            raise Failure(f"the hashes of revision {revision} differ: {hashes}")

        self.check_history(len(releases))

    def check_history(self, cluster_count: int = 1) -> None:
        """Checks that exactly `cluster_count` clusters have answered, and runs the checkers."""
        if len(self.history.cluster_ids) != cluster_count:
            raise Failure(
                f"expected {cluster_count} cluster ID(s), "
                f"but the responses had {sorted(self.history.cluster_ids)}"
            )

        folder = self._results_folder / f"history-{self.history.prefix}"
        # Web apps write to the store too, and a restore skips revisions.
        exit_code = self.history.check(
            binaries.quorate(),
            folder,
            has_other_writers=True,
            has_older_release=self.has_older_release,
        )
        if exit_code != 0:
            raise Failure(
                f"the checkers do not accept the history:\n{(folder / 'checks.txt').read_text()}"
            )
        self._acknowledged_writes += len(self.history.acknowledged)

    def begin_history(self, prefix: str) -> None:
        """Replaces the history and the load, for a cluster that does not continue the old one."""
        self.history = History(prefix)
        self.load = Load(self.history)

    def _check_load_and_restarts(self) -> None:
        self.load.check()
        if restarts := self.namespace.machine.container_restarts(self.namespace.name):
            raise Failure(f"containers were restarted: {'; '.join(restarts)}")
