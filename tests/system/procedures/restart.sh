# shellcheck shell=bash
# etcd's guide to clustering says that the --initial-… flags only count at the first start. Members
# restart without them.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

# Members advertise another name than the address that they listen on, as in containers.
list=$(initial_cluster 1 2 3)
list=${list//127.0.0.1/localhost}
for n in 1 2 3; do
    start_member $n --initial-cluster "$list" --initial-advertise-peer-urls "http://localhost:${PEER[n]#*:}"
done
wait_serving 1 2 3
etcdctl_on 1 put a 1

start_without_initial_flags() {
    start "$1" etcd --name "m$1" --data-dir "m$1.etcd" --listen-peer-urls "http://${PEER[$1]}" \
        --listen-client-urls "http://${CLIENT[$1]}" --advertise-client-urls "http://${CLIENT[$1]}" "${@:2}"
}

step "one at a time"
for n in 1 2 3; do
    stop $n
    start_without_initial_flags $n
    wait_serving 1 2 3
done
etcdctl_on 1 put b 2
expect_state <<END
    1 2 3: serving a=1 b=2
    m1 http://localhost:peer1 http://client1
    m2 http://localhost:peer2 http://client2
    m3 http://localhost:peer3 http://client3
END

step "after a power failure, with flags that no longer fit, and a new name"
crash 1 2 3
start_without_initial_flags 1 --initial-cluster-token other --initial-cluster-state existing
start_without_initial_flags 2 --initial-cluster "m2=http://localhost:${PEER[2]#*:}" --initial-cluster-state new
start_without_initial_flags 3 --name renamed
expect_state <<END
    1 2 3: serving a=1 b=2
    m1 http://localhost:peer1 http://client1
    m2 http://localhost:peer2 http://client2
    renamed http://localhost:peer3 http://client3
END
