# shellcheck shell=bash
# Kubernetes' guide: a snapshot is restored without member flags, and the unchanged static pod gets
# the new directory.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_member 1 --initial-cluster "$(initial_cluster 1)"
wait_serving 1
etcdctl_on 1 put a 1
etcdctl_on 1 snapshot save snapshot.db
etcdutl --write-out=table snapshot status snapshot.db
etcdctl_on 1 put lost 1
stop 1

etcdutl --data-dir restored snapshot restore snapshot.db
start_member 1 --initial-cluster "$(initial_cluster 1)" --data-dir restored
# Nobody connects to the peer URL of a single member.
expect_state <<END
    1: serving a=1
    m1 $(etcd_or_quorate http://localhost:2380 http://peer1) http://client1
END
expect_output '"revision":2' etcdctl_on 1 get a --write-out=json

if supports_flag --bump-revision etcdutl snapshot restore; then
    step "with a later revision, so that controllers read everything again"
    stop 1
    etcdutl snapshot restore snapshot.db --bump-revision 1000000000 --mark-compacted --data-dir bumped
    start_member 1 --initial-cluster "$(initial_cluster 1)" --data-dir bumped
    wait_serving 1
    expect_output '"revision":1000000002' etcdctl_on 1 get a --write-out=json
    fails_with "required revision has been compacted" etcdctl_on 1 watch a --rev 3
fi
