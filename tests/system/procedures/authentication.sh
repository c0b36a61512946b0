# shellcheck shell=bash
# Authentication is enabled. It also holds on a member that is added afterwards, and after a
# restore.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

expect_auth_required() {
    local id
    id=$(id_of "$1" "m$1,")
    fails_with "user name is empty" env -u ETCDCTL_USER etcdctl --endpoints "${ENDPOINT[$1]}" get a
    fails_with "user name is empty" env -u ETCDCTL_USER etcdctl --endpoints "${ENDPOINT[$1]}" member remove "$id"
    expect_output '"health":"true"' http "${ENDPOINT[$1]}/health"
}

start_member 1 --initial-cluster "$(initial_cluster 1)" --bcrypt-cost 4
wait_serving 1
etcdctl_on 1 user add root:secret
etcdctl_on 1 user grant-role root root
etcdctl_on 1 auth enable
export ETCDCTL_USER=root:secret
etcdctl_on 1 put a 1

change_member 1 add m2 --peer-urls="http://${PEER[2]}"
start_member 2 --initial-cluster "$(initial_cluster 1 2)" --initial-cluster-state existing --bcrypt-cost 4
expect_state <<END
    1 2: serving a=1
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2
END
expect_auth_required 2

step "restore"
etcdctl_on 1 snapshot save snapshot.db
crash 1 2
etcdutl snapshot restore snapshot.db --name m3 --data-dir m3.etcd --initial-cluster "$(initial_cluster 3)" \
    --initial-advertise-peer-urls "http://${PEER[3]}"
start_member 3 --bcrypt-cost 4
expect_state <<END
    3: serving a=1
    m3 http://peer3 http://client3
END
expect_auth_required 3
