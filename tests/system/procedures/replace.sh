# shellcheck shell=bash
# etcd's guide to runtime reconfiguration: a machine has lost its disk, and returns with the same
# name and address.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

bootstrap_three_members
expect_three_members "a=1"
old=$(id_of 1 m3,)
crash 3
rm -r m3.etcd
wait_serving 1 2

step "it cannot found the cluster again"
start_member 3 --initial-cluster "$(initial_cluster 1 2 3)"
expect_start_error 3 "already been bootstrapped"
rm -r m3.etcd

step "it cannot be added before it is removed"
fails_with "unhealthy cluster|Peer URLs already exists" etcdctl_on 1 member add m3 --peer-urls="http://${PEER[3]}"

step "remove, add, start"
change_member 1 remove "$old"
change_member 1 add m3 --peer-urls="http://${PEER[3]}"
etcdctl_on 1 put b 2
expect_state <<END
    1 2: serving a=1 b=2
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2
    unstarted http://peer3
END
start_member 3 --initial-cluster "$(initial_cluster 1 2 3)" --initial-cluster-state existing
expect_three_members "a=1 b=2"
[ "$(id_of 1 m3,)" != "$old" ] || fail "the ID was used again"

step "the new member votes"
stop 1
expect_state <<END
    2 3: serving a=1 b=2
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2
    m3 http://peer3 http://client3
END
