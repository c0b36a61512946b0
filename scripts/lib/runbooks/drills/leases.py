"""A program leaks leases. It has the same address or user as the well-behaved applications.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

from launcher.client import Response
from launcher.node import Node

from ..catalog import scenario
from ..drill import Advice, Drill

# This quota allows 1,024 leases without keys.
QUOTA_BYTES = 4 << 20
REQUESTS_MAX = 20_000
# `lease prune` never selects a lease that has been idle for a shorter time.
IDLE_SECONDS_MIN = 30
# These leases are overdue after 80 s, which leaves 40 s to revoke them before they expire.
SHORT_TTL_SECONDS = 120
SHORT_LEASE_COUNT = 20


def _repeat_until_rejected(
    drill: Drill, node: Node, method: str, path: Callable[[int], str], body: object
) -> Response:
    token = drill.applications.gateway.token(node)
    with closing(node.client()) as client:
        for number in range(REQUESTS_MAX):
            response = client.call(method, path(number), body, token)
            if not response.is_ok:
                break
    drill.check(not response.is_ok, "no limit has stopped the leak")
    return response


def _wait_until_sessions_look_idle(drill: Drill) -> None:
    applications = drill.applications
    drill.wait(
        "the sessions have been idle for a while",
        lambda: (applications.idle_seconds(applications.keyless_session) or 0) > IDLE_SECONDS_MIN,
    )


def _confirm_preview(drill: Drill, preview: Advice) -> str:
    """Runs a preview, repeats it without --dry-run, and returns the output of the preview."""
    output = drill.follow(preview)
    drill.follow(replace(preview, text=output), {" --dry-run": ""})
    return output


def _revoke_by_ttl(drill: Drill, output: str) -> str:
    """Follows the command with which `lease prune` offers to revoke the leases that it keeps."""
    preview = _confirm_preview(drill, drill.find_advice(output, "quorate lease prune"))
    drill.check("may be in use" in preview, "the preview has no warning")
    return preview


def _grant(drill: Drill, node: Node, count: int, ttl_seconds: int) -> None:
    token = drill.applications.gateway.token(node)
    with closing(node.client()) as client:
        for _ in range(count):
            client.call("POST", "/v3/lease/grant", {"TTL": ttl_seconds}, token).json()


def _check_overdue_leases_are_revoked(drill: Drill, node: Node) -> None:
    # The finding begins at 80% of the limit.
    _grant(drill, node, count=900, ttl_seconds=3600)
    _grant(drill, node, SHORT_LEASE_COUNT, SHORT_TTL_SECONDS)

    def count_overdue() -> int:
        return int(json.loads(drill.run_shell("quorate lease prune --dry-run -w json"))["leases"])

    drill.wait("the short leases are overdue", lambda: count_overdue() >= SHORT_LEASE_COUNT, 2)
    output = drill.follow_finding("leaked-leases")
    drill.check_applications()
    drill.check(f"revoked {SHORT_LEASE_COUNT} leases" in output, "the command has not helped")


@scenario("QuorateFinding", findings=("leaked-leases", "limit-reached"))
def a_program_leaks_leases(drill: Drill) -> None:
    cluster = drill.create_cluster({"quota-backend-bytes": QUOTA_BYTES}, has_applications=False)
    node = cluster.start_all().followers()[0]
    drill.add_application_user()
    drill.run_shell(
        "quorate user add root:secret && quorate user grant-role root root && quorate auth enable"
    )
    # Printed commands name the user, but never contain a password.
    drill.env |= {"ETCDCTL_USER": "root", "ETCDCTL_PASSWORD": "secret"}
    drill.start_applications(cluster, logs_in=True)

    _check_overdue_leases_are_revoked(drill, node)

    error = _repeat_until_rejected(drill, node, "POST", lambda _: "/v3/lease/grant", {"TTL": 3600})
    drill.follow_finding("limit-reached")

    # The remaining leases are not overdue, and look like those of the sessions.
    _wait_until_sessions_look_idle(drill)
    output = drill.follow_finding("leaked-leases")
    drill.follow(drill.find_advice(str(error), "quorate lease prune"))

    _revoke_by_ttl(drill, output)
    _grant(drill, node, count=1, ttl_seconds=3600)
    drill.wait_until_healthy()


@scenario("QuorateOutOfSpace", findings=("quota-full",))
def keys_with_a_ttl_have_used_up_the_quota(drill: Drill) -> None:
    cluster = drill.create_cluster({"quota-backend-bytes": QUOTA_BYTES}, size=1).start_all()
    node = cluster.nodes[0]
    _repeat_until_rejected(drill, node, "PUT", lambda number: f"/v1/kv/cache/{number}?ttl=24h", 1)
    _wait_until_sessions_look_idle(drill)

    output = _confirm_preview(drill, drill.wait_for_advice("quota-full", "lease prune"))
    drill.check("found 0 leases" in output, "leases are selected that may be in use")

    preview = _revoke_by_ttl(drill, output)
    drill.check('with the prefix "cache/"' in preview, "the preview does not name the keys")
    drill.wait_until_healthy(voters=1)
