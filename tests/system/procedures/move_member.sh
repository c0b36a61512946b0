# shellcheck shell=bash
# A member moves to another machine with its data directory. Its unit there still has the old
# --initial-… flags.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

bootstrap_three_members
expect_three_members "a=1"
id=$(id_of 1 m3,)
stop 3
cp -a m3.etcd m4.etcd
wait_serving 1 2
etcdctl_on 1 member update "$id" --peer-urls="http://${PEER[4]}"
etcdctl_on 1 put b 2
start_member 4 --name m3 --initial-cluster "$(initial_cluster 1 2 3)" --initial-advertise-peer-urls "http://${PEER[3]}"
wait_serving 4
crash 1
wait_serving 2 4
etcdctl_on 4 put c 3
expect_state <<END
    2 4: serving a=1 b=2 c=3
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2
    m3 http://peer4 http://client4
END
[ "$(id_of 2 m3,)" = "$id" ] || fail "it is another member"
