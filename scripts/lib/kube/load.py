"""The clients of the API server: the counter with its watch, and the churn of pods."""

import math
import time
from collections.abc import Callable
from typing import Any

from launcher.load import Workers
from launcher.processes import Failure, Processes, WaitTimeout, log_progress

from .control_plane import ControlPlane
from .history import Event, History, Outcome, Read, State, Write

# The counter is an object of the kind Event, the only one that the API server does not cache. So
# its reads and its watch reach the store, and its writes also use leases. The controllers depend on
# the caches.
EVENTS_PATH = "/api/v1/namespaces/default/events"
COUNTER_PATH = f"{EVENTS_PATH}/counter"
DEPLOYMENTS_PATH = "/apis/apps/v1/namespaces/default/deployments"
PODS_PATH = "/api/v1/namespaces/default/pods"
WRITE_INTERVAL_SECONDS = 0.05
CHURN_INTERVAL_SECONDS = 0.5
MACHINE_COUNT = 3
WRITES_PER_READ = 5


class Loop(Workers):
    """Repeats a step on a thread. An exception fails the main thread during its next wait."""

    def __init__(
        self, processes: Processes, step: Callable[[], None], interval_seconds: float
    ) -> None:
        super().__init__()
        self._processes = processes
        self._thread = self.repeat(interval_seconds, step)
        processes.checks.append(self.check)
        processes.cleanups.append(self.stopping.set)

    def stop(self) -> None:
        """Stops the thread, and keeps supervising the other programs until it has ended."""
        self.stopping.set()
        self._processes.wait_until("a client has stopped", lambda: not self._thread.is_alive())
        self.check()


def _state_of(counter: Any) -> State:
    """The attempt that wrote the state is stored in `message`, and is -1 before any write."""
    return State(
        counter.get("count", 0),
        int(counter["message"]),
        int(counter["metadata"]["resourceVersion"]),
    )


class Counter:
    """Keeps incrementing one object by compare-and-set, watches it, and records what it sees."""

    def __init__(self, plane: ControlPlane, processes: Processes) -> None:
        subject = {"kind": "Namespace", "namespace": "default", "name": "default"}
        self._latest_object = plane.create(
            EVENTS_PATH,
            {"metadata": {"name": "counter"}, "involvedObject": subject, "message": "-1"},
        )
        self.history = History(_state_of(self._latest_object))
        self._processes = processes
        self._must_read = False
        # The revision from which the watch continues after a restore, which compacts all earlier
        # ones. It is 0 before the first restore, and infinite while one is under way.
        self._restored_revision: float = 0

        self._writer = plane.client()
        self._watcher = plane.client(timeout_seconds=None)
        self._write_loop = Loop(processes, self._step, WRITE_INTERVAL_SECONDS)
        Loop(processes, self._watch, WRITE_INTERVAL_SECONDS)

    def wait_for_write(self) -> None:
        """Waits until a write that begins after this call is acknowledged."""
        writes = self.history.writes
        # The write with the index `len(writes)` may already be in flight.
        first = len(writes) + 1
        self._processes.wait_until(
            "a write is acknowledged", lambda: any(write.result for write in writes[first:])
        )

    def wait_for_watch(self) -> None:
        revision = _state_of(self._latest_object).revision
        self._processes.wait_until(
            f"the watch has reached revision {revision}",
            lambda: self._watched_revision() >= revision,
        )

    def pause_for_restore(self) -> int:
        """Stops the writer before a restore, which may lose its last writes.

        Returns the revision of the last one.
        """
        self._write_loop.stop()
        self._processes.wait_until("the counter can be read", self._try_read)
        self.wait_for_watch()
        self._restored_revision = math.inf
        return self._watched_revision()

    def resume_after_restore(self, plane: ControlPlane) -> None:
        """Restarts the writer, and takes the watch's start revision from a new list, as every
        watcher must after a restore.
        """
        self._restored_revision = int(plane.get(EVENTS_PATH)["metadata"]["resourceVersion"])
        self._write_loop = Loop(self._processes, self._step, WRITE_INTERVAL_SECONDS)

    def finish(self) -> None:
        """Stops the writer, and fails if the history is not allowed."""
        self._write_loop.stop()
        self._processes.wait_until("the counter can be read", self._try_read)
        self.wait_for_watch()
        if violations := self.history.violations():
            raise Failure("\n".join([f"violations: {len(violations)}", *violations[:10]]))

    def _step(self) -> None:
        # A failed write requires a read. The periodic reads detect a node that serves stale data.
        if self._must_read or len(self.history.writes) % WRITES_PER_READ == 0:
            self._must_read = not self._try_read()
        if not self._must_read:
            self._must_read = not self._try_increment()

    def _try_read(self) -> bool:
        response = self._writer.call("GET", COUNTER_PATH)
        # An outage is no response, the status 429, or a server error.
        if response.is_outage:
            return False
        previous_state, self._latest_object = _state_of(self._latest_object), response.json()
        self.history.reads.append(Read(_state_of(self._latest_object), previous_state))
        return True

    def _try_increment(self) -> bool:
        writes = self.history.writes
        changes = {"count": _state_of(self._latest_object).count + 1, "message": str(len(writes))}
        response = self._writer.call("PUT", COUNTER_PATH, self._latest_object | changes)

        if response.is_outage or response.status == 409:
            log_progress(f"  a write failed: {response}")
            writes.append(
                Write(Outcome.UNKNOWN if response.is_outage else Outcome.CONFLICT, time.monotonic())
            )
            return False

        self._latest_object = response.json()
        writes.append(Write(Outcome.ACKNOWLEDGED, time.monotonic(), _state_of(self._latest_object)))
        return True

    def _watched_revision(self) -> int:
        events = self.history.events
        return (events[-1].state if events else self.history.initial).revision

    def _watch(self) -> None:
        """Records events until the watch ends. The loop that calls this then opens another.

        Server errors are expected during faults. A compacted revision (410) is allowed only if a
        restore has begun since the watch was opened.
        """
        start_revision = max(self._watched_revision(), self._restored_revision)
        if start_revision == math.inf:
            return

        path = (
            f"{EVENTS_PATH}?watch=true&fieldSelector=metadata.name%3Dcounter"
            f"&resourceVersion={start_revision}"
        )
        for change in self._watcher.stream(path):
            error_code = change["object"]["code"] if change["type"] == "ERROR" else None
            if change["type"] == "MODIFIED":
                self.history.events.append(Event(_state_of(change["object"]), time.monotonic()))
            elif error_code == 410 and start_revision < self._restored_revision:
                return
            elif error_code is None or error_code < 500:
                raise Failure(f"the watch of the counter delivered {change}")


def create_machines(plane: ControlPlane) -> None:
    """Registers Kubernetes nodes, here called machines, on which the scheduler can put pods."""
    resources = {"cpu": "64", "memory": "256Gi", "pods": "1000"}
    for number in range(MACHINE_COUNT):
        status = {"capacity": resources, "allocatable": resources}
        plane.create(
            "/api/v1/nodes", {"metadata": {"name": f"machine-{number + 1}"}, "status": status}
        )


class Churn:
    """Replaces all pods of a deployment, again and again.

    Each rollout needs the controllers and the scheduler.
    """

    def __init__(self, plane: ControlPlane, processes: Processes, pods: int) -> None:
        self.rollouts = 0
        self._replicas = pods
        self._processes = processes
        self._client = plane.client()
        # Whether the API server has accepted the request for the current rollout.
        self._is_rollout_requested = True
        # For each pod of the last listing: its rollout, and whether it is scheduled.
        self._listed_pods: list[tuple[str, bool]] = []
        # The pods that were marked for deletion in the last listing.
        self._terminating_pods: set[str] = set()

        pod = {
            "containers": [
                {"name": "web", "image": "web", "resources": {"requests": {"cpu": "10m"}}}
            ],
            # Without kubelets, no machine is ready, and no pod is reported as terminated.
            "tolerations": [{"operator": "Exists"}],
            "terminationGracePeriodSeconds": 0,
        }
        spec = {
            "replicas": pods,
            "revisionHistoryLimit": 1,
            "strategy": {"type": "Recreate"},
            "selector": {"matchLabels": {"app": "churn"}},
            "template": {"metadata": {"labels": self._labels()}, "spec": pod},
        }

        plane.create(DEPLOYMENTS_PATH, {"metadata": {"name": "churn"}, "spec": spec})
        Loop(processes, self._step, CHURN_INTERVAL_SECONDS)

    def wait_for_rollout(self) -> None:
        """Waits until a rollout that begins after this call is complete."""
        # The rollout that is under way does not count.
        target_rollouts = self.rollouts + 2
        try:
            self._processes.wait_until(
                "all pods are replaced and scheduled", lambda: self.rollouts >= target_rollouts
            )
        except WaitTimeout as timeout:
            raise WaitTimeout(
                f"{timeout}; in rollout {self.rollouts}, the pods are (rollout, is scheduled): "
                f"{self._listed_pods}"
            ) from None

    def resend_rollout_request(self) -> None:
        """Requests the current rollout again, because a restore may have lost that request."""
        self._is_rollout_requested = False

    def _labels(self) -> dict[str, str]:
        return {"app": "churn", "rollout": str(self.rollouts)}

    def _step(self) -> None:
        if self._is_rollout_requested and self._is_rollout_complete():
            self.rollouts += 1
            self._is_rollout_requested = False
        if not self._is_rollout_requested:
            patch = {"spec": {"template": {"metadata": {"labels": self._labels()}}}}
            response = self._client.call("PATCH", f"{DEPLOYMENTS_PATH}/churn", patch)
            # `json` raises if the API server has rejected the patch.
            self._is_rollout_requested = not response.is_outage and bool(response.json())

    def _is_rollout_complete(self) -> bool:
        response = self._client.call("GET", f"{PODS_PATH}?labelSelector=app%3Dchurn")
        if response.is_outage:
            return False

        pods = response.json()["items"]
        self._finish_deletions(pods)
        self._listed_pods = [
            (pod["metadata"]["labels"]["rollout"], "nodeName" in pod["spec"]) for pod in pods
        ]
        return self._listed_pods == [(str(self.rollouts), True)] * self._replicas

    def _finish_deletions(self, pods: list[Any]) -> None:
        """Deletes the pods that were already marked for deletion in the previous listing.

        The API server marks a pod before it deletes it, and an outage can come in between. Normally
        a kubelet would finish the deletion.
        """
        terminating = {
            pod["metadata"]["name"] for pod in pods if "deletionTimestamp" in pod["metadata"]
        }
        for name in terminating & self._terminating_pods:
            response = self._client.call("DELETE", f"{PODS_PATH}/{name}")
            log_progress(f"  finishing the deletion of the pod {name}: {response.status}")
        self._terminating_pods = terminating
