# shellcheck shell=bash
# etcd's guide to runtime reconfiguration: a learner is added and promoted, with the mistakes that
# the guide lists.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_member 1 --initial-cluster "$(initial_cluster 1)"
wait_serving 1
etcdctl_on 1 put a 1
change_member 1 add m2 --peer-urls="http://${PEER[2]}" --learner
id=$(id_of 1 "${PEER[2]}")

fails_with "too many learner members" etcdctl_on 1 member add m3 --peer-urls="http://${PEER[3]}" --learner
fails_with "in sync with leader" etcdctl_on 1 member promote "$id"
fails_with "can only promote a learner member" etcdctl_on 1 member promote "$(id_of 1 m1,)"
fails_with "member not found" etcdctl_on 1 member promote 12345abcde

step "a machine with another address than the one that was added"
start_member 3 --initial-cluster "$(initial_cluster 1 3)" --initial-cluster-state existing
if is_etcd; then
    expect_start_error 3 "error validating peerURLs"
else
    wait_serving 3
    expect_output "m3 http://peer3 http://client3 learner" members_of 1
    etcdctl_on 1 member remove "$(id_of 1 m3,)"
    wait_exit 3
fi
expect_state <<END
    1: serving a=1
    m1 http://peer1 http://client1
    unstarted http://peer2 learner
END

step "the learner stays one, also after a restart"
has_a() { [ "$(with_short_timeout etcdctl_on 2 get a --consistency=s --print-value-only 2>/dev/null)" = 1 ]; }
start_member 2 --initial-cluster "$(initial_cluster 1 2)" --initial-cluster-state existing
eventually has_a
stop 2
expect_state <<END
    1: serving a=1
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2 learner
END
start_member 2 --initial-cluster "$(initial_cluster 1 2)" --initial-cluster-state existing
eventually has_a
if is_etcd; then fails_with "not supported for learner" etcdctl_on 2 del nothing; else expect_output 0 etcdctl_on 2 del nothing; fi

step "promoted, it is needed for the quorum"
change_member 1 promote "$id"
expect_state <<END
    1 2: serving a=1
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2
END
crash 2
expect_state <<<"1: not serving"
