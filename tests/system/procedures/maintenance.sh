# shellcheck shell=bash
# etcd's guide to maintenance, on a cluster: a member is down for a while, and the others are compacted meanwhile.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

found_three
outcome_is_three "a=1"
lead 1
all() { etcdctl --endpoints "${ENDPOINT[1]},${ENDPOINT[2]},${ENDPOINT[3]}" "$@"; }

stop 3
all put b 2
all put b 3
prints "compacted revision 4" all compact 4

step "a client that lists all members does not notice the one that starts"
member 3
for _ in 1 2 3 4 5 6; do prints 3 all get b --print-value-only; done
step "its first member list is complete"
stop 3
member 3
[ "$(on 3 member list | grep -c started)" = 3 ] || fail "members are missing"

serve 3
fails_with "required revision has been compacted" on 3 get b --rev 3
[ "$(on 1 defrag --cluster | grep -c Finished)" = 3 ] || fail "not all members were defragmented"
outcome_is_three "a=1 b=3"
[ "$(on 1 endpoint hashkv --cluster | cut -d, -f2 | sort -u | wc -l)" = 1 ] || fail "the hashes differ"

step "the leader hands over before its machine is turned off"
lead 3
[ "$(leader)" = 3 ] || fail "m3 does not lead"
stop 1
prints OK all put c 4
