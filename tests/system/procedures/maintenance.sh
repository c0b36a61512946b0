# shellcheck shell=bash
# etcd's guide to maintenance, on a cluster: a member is down for a while, and the others are
# compacted meanwhile.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

bootstrap_three_members
expect_three_members "a=1"
make_leader 1
etcdctl_on_all() { etcdctl --endpoints "${ENDPOINT[1]},${ENDPOINT[2]},${ENDPOINT[3]}" "$@"; }

stop 3
etcdctl_on_all put b 2
etcdctl_on_all put b 3
expect_output "compacted revision 4" etcdctl_on_all compact 4

step "a client that lists all members does not notice the one that starts"
start_member 3
for _ in 1 2 3 4 5 6; do expect_output 3 etcdctl_on_all get b --print-value-only; done
step "its first member list is complete"
stop 3
start_member 3
[ "$(etcdctl_on 3 member list | grep -c started)" = 3 ] || fail "members are missing"

wait_serving 3
fails_with "required revision has been compacted" etcdctl_on 3 get b --rev 3
[ "$(etcdctl_on 1 defrag --cluster | grep -c Finished)" = 3 ] || fail "not all members were defragmented"
expect_three_members "a=1 b=3"
[ "$(etcdctl_on 1 endpoint hashkv --cluster | cut -d, -f2 | sort -u | wc -l)" = 1 ] || fail "the hashes differ"

step "the leader hands over before its machine is turned off"
make_leader 3
[ "$(leader)" = 3 ] || fail "m3 does not lead"
stop 1
expect_output OK etcdctl_on_all put c 4
