"""Clusters that have lost writes for good, while their applications keep running.

`@scenario` names the runbook that a function tests, and any programs that it needs. `drill` acts as
the operator, and checks that the runbook contains the commands and messages that the test uses.
"""

from launcher.node import Node

from ..catalog import scenario
from ..cluster import DrillCluster
from ..drill import Drill

DATA_DIR = "/var/lib/private/quorate"
RECOVER_COMMAND = f"sudo quorate recover {DATA_DIR} --lost n2,n3"
# Enough work that the new cluster does not pass the lost revisions by accident.
LOST_ROUNDS = 10


def _work_until_lost(drill: Drill, cluster: DrillCluster) -> None:
    """Lets the applications see revisions that no remaining copy has."""
    for _ in range(LOST_ROUNDS):
        drill.applications.work()
    cluster.kill()


@scenario("QuorateNoLeader", findings=("no-leader",))
def the_survivor_lacks_the_latest_writes(drill: Drill) -> None:
    cluster = drill.create_cluster().start_all()
    survivor, *lost = cluster.nodes
    # This linearizable read shows that the survivor has all that the applications have set up.
    survivor.call("kv/range", {"key": "AA=="}).json()
    cluster.stop(survivor)
    _work_until_lost(drill, cluster)
    cluster.start_node(survivor)

    drill.follow_finding("no-leader", "recover")
    cluster.stop(survivor)
    placeholders = {"sudo ": "", DATA_DIR: survivor.data}
    report = drill.run_from_runbook(RECOVER_COMMAND, placeholders, link="recovery.md")
    if "Not kept: the history" in report:
        drill.accept_loss_of_history()
    drill.run_from_runbook(
        f"{RECOVER_COMMAND} --into {DATA_DIR}.new",
        placeholders | {"--into": "--yes --into"},
        link="recovery.md",
    )

    survivor.data = survivor.data.with_suffix(".new")
    cluster.start_node(survivor)
    cluster.wait_for(survivor)
    for node in lost:
        cluster.replace_disk(node)
    drill.wait_until_healthy()


def _restore(drill: Drill, cluster: DrillCluster, node: Node) -> None:
    link = "backups.md#restoring-three-servers"
    command = drill.runbook.find_command("sudo quorate snapshot restore", link)
    node.data = drill.folder / f"{node.name}-restored"
    example_members = command.split()[-1]
    placeholders = {
        "sudo ": "",
        DATA_DIR: node.data,
        example_members: ",".join(f"{member.name}={member.peer_url}" for member in cluster.nodes),
        "--name n1": f"--name {node.name}",
        "https://10.0.0.1:2380": node.peer_url,
    }
    drill.run_from_runbook(command, placeholders, link=link)


@scenario("QuorateNoLeader")
def one_backup_is_restored_twice(drill: Drill) -> None:
    cluster = drill.create_cluster(size=1).start_all()
    node = cluster.nodes[0]
    drill.run_shell("quorate snapshot save backup.db")

    for _ in range(2):
        _work_until_lost(drill, cluster)
        cluster.wipe()
        _restore(drill, cluster, node)
        cluster.start_all()
    drill.wait_until_healthy(voters=1)
