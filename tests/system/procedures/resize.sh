# shellcheck shell=bash
# etcd's guide to runtime reconfiguration: from one member to three and back, starting with the leader.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

member 1 --initial-cluster "$(cluster 1)"
serve 1
on 1 put a 1

for n in 2 3; do
    step "m$n starts with the variables that etcdctl prints"
    change 1 add m$n --peer-urls="http://${PEER[n]}" >added
    mapfile -t variables < <(grep ^ETCD_ added | tr -d '"')
    start $n env "${variables[@]}" etcd --data-dir m$n.etcd --listen-peer-urls "http://${PEER[n]}" \
        --listen-client-urls "http://${CLIENT[n]}" --advertise-client-urls "http://${CLIENT[n]}"
    serve $n
done
outcome_is_three "a=1"

step "the leader is removed, and stops by itself"
lead 1
change 2 remove "$(id_of 2 m1,)"
exits 1
[ "$EXIT_CODE" = "$(either 0 1)" ] || fail "a removed member exited with $EXIT_CODE"
serve 2 3
on 3 put b 2

step "it cannot return with its data"
member 1 --initial-cluster "$(cluster 1)"
exits 1

step "one of two is removed"
change 3 remove "$(id_of 3 m2,)"
exits 2
outcome <<END
    3: serving a=1 b=2
    m3 http://peer3 http://client3
END
