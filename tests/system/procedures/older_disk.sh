# shellcheck shell=bash
# A follower returns with an older copy of its disk. It must not go on, and is replaced in the usual way.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

found_three
outcome_is_three "a=1"
lead 1
stop 3
cp -a m3.etcd copy
member 3
serve 3
on 3 put b 2
outcome_is_three "a=1 b=2"
crash 3
rm -r m3.etcd
mv copy m3.etcd
member 3
is_refused 3 "$(either 'Was the raft log corrupted' 'older copy')"

step "remove, add, start with an empty directory"
rm -r m3.etcd
change 1 remove "$(id_of 1 m3,)"
change 1 add m3 --peer-urls="http://${PEER[3]}"
member 3 --initial-cluster "$(cluster 1 2 3)" --initial-cluster-state existing
outcome_is_three "a=1 b=2"
