# shellcheck shell=bash
# etcd's guide to runtime reconfiguration: from one member to three and back, starting with the
# leader.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_member 1 --initial-cluster "$(initial_cluster 1)"
wait_serving 1
etcdctl_on 1 put a 1

for n in 2 3; do
    step "m$n starts with the variables that etcdctl prints"
    change_member 1 add m$n --peer-urls="http://${PEER[n]}" >added
    mapfile -t variables < <(grep ^ETCD_ added | tr -d '"')
    start $n env "${variables[@]}" etcd --data-dir m$n.etcd --listen-peer-urls "http://${PEER[n]}" \
        --listen-client-urls "http://${CLIENT[n]}" --advertise-client-urls "http://${CLIENT[n]}"
    wait_serving $n
done
expect_three_members "a=1"

step "the leader is removed, and stops by itself"
make_leader 1
change_member 2 remove "$(id_of 2 m1,)"
wait_exit 1
[ "$EXIT_CODE" = "$(etcd_or_quorate 0 1)" ] || fail "a removed member exited with $EXIT_CODE"
wait_serving 2 3
etcdctl_on 3 put b 2

step "it cannot return with its data"
start_member 1 --initial-cluster "$(initial_cluster 1)"
wait_exit 1

step "one of two is removed"
change_member 3 remove "$(id_of 3 m2,)"
wait_exit 2
expect_state <<END
    3: serving a=1 b=2
    m3 http://peer3 http://client3
END
