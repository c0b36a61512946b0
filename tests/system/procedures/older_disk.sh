# shellcheck shell=bash
# A follower returns with an older copy of its disk. It must not go on, and is replaced in the usual
# way.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

bootstrap_three_members
expect_three_members "a=1"
make_leader 1
stop 3
cp -a m3.etcd copy
start_member 3
wait_serving 3
etcdctl_on 3 put b 2
expect_three_members "a=1 b=2"
crash 3
rm -r m3.etcd
mv copy m3.etcd
start_member 3
expect_start_error 3 "$(etcd_or_quorate 'Was the raft log corrupted' 'older copy')"

step "remove, add, start with an empty directory"
rm -r m3.etcd
change_member 1 remove "$(id_of 1 m3,)"
change_member 1 add m3 --peer-urls="http://${PEER[3]}"
start_member 3 --initial-cluster "$(initial_cluster 1 2 3)" --initial-cluster-state existing
expect_three_members "a=1 b=2"
