"""One store in one setup and one outage. `matrix` runs this module in new namespaces.

The store is etcd or Quorate, and the setup says whether clients use a proxy and TLS. A cue is a
signal that tells the client programs which stage of the outage begins.
"""

import os
import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from launcher.processes import WaitTimeout, log_progress, temporary_processes
from launcher.verdict import exit_code

from .comparison import TrialResult
from .deployment import GATEWAY_RETRY_SECONDS, SETUPS, Deployment
from .programs import Programs
from .scenarios import NO_OUTAGE, OUTAGES, Outage

STORES = ["etcd", "quorate"]
# A use (one kind of call by one client) that has not ended this long after the recovery counts as
# failed. Quorate's limit is only reached in a failing run, so it can allow for a busy machine.
USE_END_SECONDS_MAX = {"etcd": 16, "quorate": 40}
# Other variables could give the programs a proxy, another CA or flags.
INHERITED_VARIABLES = [
    "PATH",
    "LD_LIBRARY_PATH",
    "TMPDIR",
    "TOKIO_WORKER_THREADS",
    "QUORATE_LOG_LEVEL",
]


@dataclass(frozen=True)
class Trial:
    setup: str
    outage: str
    store: str

    @property
    def name(self) -> str:
        return f"{self.setup}.{self.outage}.{self.store}"


def _run(trial: Trial, out: Path, clients_dir: Path, clients: list[str], is_timed: bool) -> None:
    outage = OUTAGES[trial.outage]
    env = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
    with temporary_processes("outage", env, logs=out / trial.name) as processes:
        deployment = Deployment(
            processes, SETUPS[trial.setup], is_etcd=trial.store == "etcd", is_timed=is_timed
        )
        programs = _prepare(deployment, outage, clients_dir, clients)
        failed_before_fault = programs.uses.keys() - programs.running_uses()

        # The pause lets the uses that write continuously begin, and `etcd gateway` reconnect to all
        # members.
        programs.give_cue("fault")
        processes.sleep(GATEWAY_RETRY_SECONDS)
        outage.inject(programs)
        log_progress("the fault has ended")
        deployment.wait_until_serving()

        # Lets the clients make their last calls, and ends the wait of watches, locks and elections.
        programs.unblock_uses()
        etcd_result_dir = out / Trial(trial.setup, trial.outage, "etcd").name
        with suppress(WaitTimeout):
            processes.wait_until(
                "all uses have ended",
                lambda: _have_relevant_uses_ended(programs, etcd_result_dir),
                seconds_max=USE_END_SECONDS_MAX[trial.store],
            )

        problems = {title: use.problem for title, use in sorted(programs.uses.items())}
        failed_without_fault = [
            title
            for title, problem in problems.items()
            if problem and (title in failed_before_fault or trial.outage == NO_OUTAGE)
        ]
        TrialResult(problems, failed_without_fault, programs.wrong_writes()).save(out / trial.name)


def _prepare(
    deployment: Deployment, outage: Outage, clients_dir: Path, clients: list[str]
) -> Programs:
    variables = {"SESSION_TTL_SECONDS": str(outage.session_ttl_seconds)}
    if outage.token_ttl_seconds:
        deployment.flags["auth-token-ttl"] = outage.token_ttl_seconds
        variables["TOKEN_TTL_SECONDS"] = str(outage.token_ttl_seconds)
    # In such an outage, a lagging Quorate member makes the Go client resume its watches elsewhere.
    if outage.moves_go_watches:
        variables["MOVES_GO_WATCHES"] = "1"
    if outage.needs_disks:
        deployment.attach_loop_disks()
    deployment.deploy()
    log_progress("the cluster serves")

    node, other_follower = deployment.followers()
    # etcd's gateway connects all clients to a member that the fault hits.
    deployment.restrict_gateway_to(other_follower if outage.hits_other_members else node)
    programs = Programs(deployment, node, clients)
    programs.start(clients_dir, variables)
    # Lets the gateway reach all members again. If the faulty member accepts connections that it
    # cannot serve, the gateway stays on it, so that new connections cannot escape by luck.
    if not outage.traps_new_connections:
        deployment.repair()
    return programs


def _have_relevant_uses_ended(programs: Programs, etcd_result_dir: Path) -> bool:
    """Once etcd's result exists, only the uses that have survived there are worth waiting for."""
    running = programs.running_uses()
    on_etcd = TrialResult.load(etcd_result_dir)
    return running.isdisjoint(on_etcd.survivors) if on_etcd else not running


def _main() -> int:
    name, out, clients_dir, timing, *clients = sys.argv[1:]
    trial = Trial(*name.split("."))
    # An untimed run has longer timeouts, for a busy machine.
    is_timed = timing == "timed"
    return exit_code(partial(_run, trial, Path(out), Path(clients_dir), clients, is_timed))


if __name__ == "__main__":
    sys.exit(_main())
