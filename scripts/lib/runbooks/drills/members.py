"""Members that are down, or whose settings differ.

The tests start and stop processes directly, where an operator would use systemctl or kubectl.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

import signal
import socket

from ..catalog import scenario
from ..drill import Drill

REMOVE_N3_COMMAND = (
    'quorate member remove "$(quorate member list -w simple '
    """| awk -F', ' '$3 == "n3" {print $1}')\""""
)


@scenario("QuorateNoLeader")
def two_members_die(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    drill.run_shell("quorate put kept yes")
    survivor = cluster.followers()[0]
    dead = [node for node in cluster.nodes if node is not survivor]
    drill.wait(
        "the survivor has the key",
        lambda: (
            drill.try_shell(f"ETCDCTL_ENDPOINTS={survivor.client_url} quorate get kept").code == 0
        ),
    )

    for node in dead:
        node.process.kill()
    drill.wait("there is no leader", lambda: survivor.metric("etcd_server_has_leader") == 0)

    drill.wait_for_status_problem("no-leader")
    drill.wait_for_status_problem("member-down", *dead)
    drill.wait_for_log(survivor.process, "member-down")
    drill.run_shell(f"quorate get kept {drill.runbook.require_mention('--consistency s')}")

    for node in dead:
        cluster.start_node(node)
    drill.wait_until_healthy()
    drill.run_shell("quorate get kept")


@scenario("QuorateNoFailureTolerance")
def a_machine_is_lost(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    lost = cluster.nodes[2]
    lost.process.kill()
    drill.wait(
        "no failure is tolerated",
        lambda: cluster.leader().metric("quorate_autopilot_failure_tolerance") == 0,
    )

    drill.wait_for_status_problem("member-down", lost)
    # The row of n3 must show it as unreachable, with an action in the last column, NEXT.
    drill.wait_for_output(
        "quorate cluster autopilot",
        "unreachable",
        "NEXT",
        pattern=r"n3 .*unreachable.*\| \w[^|]*\|\n",
    )

    replacement = cluster.add("n4")
    cluster.start_node(replacement)
    cluster.wait_for(replacement)
    drill.run_from_runbook(REMOVE_N3_COMMAND, link="members.md#replacing-a-dead-machine")
    drill.wait_until_healthy()


@scenario("QuorateMemberDown")
def a_process_hangs_and_then_ends(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    node = cluster.followers()[0]
    node.process.send(signal.SIGSTOP)
    drill.wait_for_status_problem("member-hangs", node)
    node.process.kill()
    drill.wait_for_status_problem("member-down", node)
    cluster.start_node(node)
    drill.wait_until_healthy()


@scenario("QuorateMemberDown", findings=("member-down",))
def its_data_is_lost(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    node = cluster.leader()
    node.process.kill()

    drill.follow_finding("member-down")

    cluster.replace_disk(node)
    drill.wait_until_healthy()


@scenario("QuorateMemberDown", findings=("member-not-ready",))
def a_member_is_stopped_by_mistake(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    node = cluster.followers()[0]
    # A stopping node waits for this request, whose body never arrives.
    with socket.create_connection((node.host, node.client_port)) as upload:
        upload.sendall(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: node\r\nContent-Length: 9\r\n\r\n")
        drill.env["ETCDCTL_ENDPOINTS"] = cluster.leader().client_url
        node.process.may_exit = True
        node.process.send(signal.SIGTERM)
        advice = drill.wait_for_advice("member-not-ready")

    drill.check(advice.command == "systemctl restart quorate-node", "it suggests no restart")
    cluster.restart(node)
    drill.wait_until_healthy()


@scenario("QuorateMemberDown")
def autopilot_has_removed_it(drill: Drill) -> None:
    # With --reap-after, the leader replaces a member that has been unreachable for this long.
    cluster = drill.create_cluster({"reap-after": "5s"}).start_all()
    spare = cluster.add("n4")
    cluster.start_node(spare)
    cluster.wait_for(spare)
    node = next(node for node in cluster.followers() if node is not spare)
    removed_id = node.member_id()

    node.process.kill()

    def is_removed() -> bool:
        members = drill.try_shell(drill.runbook.require_command("quorate member list"))
        return members.code == 0 and removed_id not in members.stdout

    drill.wait("autopilot has removed it", is_removed)
    drill.check(cluster.start_and_wait_for_exit(node) == 1, "a removed member must exit with 1")
    drill.wait_for_log(node.process, "was removed from its cluster")

    cluster.replace_disk(node)
    drill.wait_until_healthy()


@scenario("QuorateMemberRestarting", needs_root=True)
def a_disk_fails(drill: Drill) -> None:
    cluster = drill.create_cluster()
    node = cluster.nodes[2]
    # Puts the node's data on a loop device of its own.
    disk = cluster.attach_loop_disk(node)
    cluster.start_all()
    cluster.nodes[0].must_put("kept")

    node.process.may_exit = True
    # Simulates a power cut of the disk, after which each operation ends with an I/O error.
    disk.cut_power()
    drill.wait(
        "the node has exited",
        lambda: cluster.nodes[0].put("key").is_ok and node.process.has_exited(),
    )
    # The node must also fail at each restart.
    codes = [
        node.process.exit_code,
        cluster.start_and_wait_for_exit(node),
        cluster.start_and_wait_for_exit(node),
    ]

    drill.check(codes == [1, 1, 1], f"the exit codes after a disk error are {codes}")
    drill.wait_for_log(node.process, "Input/output error")
    for command in ["systemctl status quorate-node", "kubectl describe pod NAME"]:
        drill.skip_command(command, "the exit codes are those of the processes")

    cluster.replace_disk(node)
    drill.wait_until_healthy()
    drill.run_shell("quorate get kept")


@scenario("QuorateFinding")
def one_member_has_another_flag(drill: Drill) -> None:
    cluster = drill.create_cluster()
    misconfigured = cluster.nodes[2]
    cluster.flags_by_node[misconfigured] = {"max-txn-ops": 256}
    cluster.start_all()
    drill.wait(
        "the metric has the finding",
        lambda: misconfigured.metric("quorate_findings", 'code="settings-differ"') > 0,
    )

    drill.wait_for_status_problem("settings-differ")
    drill.wait_for_output(
        "quorate status",
        "--max-txn-ops",
        pattern=f"256.*{misconfigured.name}|{misconfigured.name}.*256",
    )
    drill.run_from_runbook("quorate status --report FILE", {"FILE": drill.folder / "report.json"})
    drill.check((drill.folder / "report.json").exists(), "there is no report")

    del cluster.flags_by_node[misconfigured]
    cluster.restart(misconfigured)
    drill.wait_until_healthy()
