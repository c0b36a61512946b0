# shellcheck shell=bash
# kubespray: a unit with an environment file, and its playbook for the recovery from a lost quorum.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

use_new_certificates ssl
CLIENT_SCHEME=https PEER_SCHEME=https

# start_unit MACHINE STATE MEMBER…
start_unit() {
    start "$1" env "ETCD_NAME=m$1" "ETCD_DATA_DIR=m$1.etcd" "ETCD_INITIAL_CLUSTER_STATE=$2" \
        "ETCD_INITIAL_CLUSTER=$(initial_cluster "${@:3}")" ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd \
        "ETCD_LISTEN_CLIENT_URLS=https://${CLIENT[$1]},https://${EXTRA[$1]}" "ETCD_ADVERTISE_CLIENT_URLS=https://${CLIENT[$1]}" \
        "ETCD_LISTEN_PEER_URLS=https://${PEER[$1]}" "ETCD_INITIAL_ADVERTISE_PEER_URLS=https://${PEER[$1]}" \
        ETCD_METRICS=basic ETCD_PROXY=off ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_SNAPSHOT_COUNT=100000 \
        ETCD_QUOTA_BACKEND_BYTES=2147483648 ETCD_MAX_REQUEST_BYTES=1572864 ETCD_LOG_LEVEL=info ETCD_MAX_SNAPSHOTS=5 \
        ETCD_MAX_WALS=5 ETCD_HEARTBEAT_INTERVAL=250 ETCD_ELECTION_TIMEOUT=1250 ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True \
        ETCD_{,PEER_}TRUSTED_CA_FILE=ssl/ca.crt ETCD_{,PEER_}CERT_FILE=ssl/node.crt ETCD_{,PEER_}KEY_FILE=ssl/node.key \
        ETCD_CLIENT_CERT_AUTH=true ETCD_PEER_CLIENT_CERT_AUTH=True ETCD_ENABLE_V2=true etcd
}

for n in 1 2 3; do start_unit $n new 1 2 3; done
wait_serving 1 2 3
etcdctl_on 1 put a 1
expect_three_members "a=1"
etcdctl_on 1 endpoint --cluster status
etcdctl_on 1 endpoint --cluster health

step "two machines are lost; the survivor still gives a snapshot"
crash 2 3
expect_state <<<"1: not serving"
etcdctl_on 1 snapshot save snapshot.db
stop 1
rm -r m?.etcd
etcdutl snapshot restore snapshot.db --name m1 --initial-cluster "$(initial_cluster 1)" --initial-cluster-token k8s_etcd \
    --initial-advertise-peer-urls "https://${PEER[1]}" --data-dir m1.etcd
start_unit 1 existing 1
expect_state <<END
    1: serving a=1
    m1 https://peer1 https://client1
END

step "the playbook starts new machines, expects that to fail, and then adds those that are no members"
for n in 2 3; do
    start_unit $n existing 1 2 3
    if is_etcd; then expect_start_error $n "member count is unequal"; else wait_serving $n; fi
done
joined=(1)
for n in 2 3; do
    joined+=("$n")
    [[ $(etcdctl_on 1 member list) != *"${PEER[n]}"* ]] || continue
    change_member 1 add m$n --peer-urls="https://${PEER[n]}"
    start_unit $n existing "${joined[@]}"
    wait_serving $n
done
expect_three_members "a=1"
