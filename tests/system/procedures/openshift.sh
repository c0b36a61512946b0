# shellcheck shell=bash
# OpenShift's restore: into a directory inside the data directory, whose contents then move up.
# Members always say 'existing'.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

use_new_certificates certs
CLIENT_SCHEME=https PEER_SCHEME=https

# start_pod MACHINE MEMBER…
start_pod() {
    start "$1" env "ETCD_NAME=m$1" "ETCD_DATA_DIR=m$1.etcd" "ETCD_INITIAL_CLUSTER=$(initial_cluster "${@:2}")" \
        "ETCD_INITIAL_CLUSTER_STATE=$state" ETCD_ENABLE_PPROF=true ETCD_SOCKET_REUSE_ADDRESS=true ETCD_TLS_MIN_VERSION=TLS1.2 \
        ETCD_EXPERIMENTAL_MAX_LEARNERS=3 ETCD_EXPERIMENTAL_WARNING_APPLY_DURATION=200ms ETCD_QUOTA_BACKEND_BYTES=8589934592 \
        ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s ETCD_IMAGE=etcd ETCD_STATIC_POD_VERSION=7 \
        ETCD_CIPHER_SUITES=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 \
        etcd --logger=zap --log-level=info --experimental-initial-corrupt-check=true --snapshot-count=10000 \
        --{,peer-}cert-file=certs/node.crt --{,peer-}key-file=certs/node.key --{,peer-}trusted-ca-file=certs/ca.crt \
        --{,peer-}client-cert-auth=true "--initial-advertise-peer-urls=https://${PEER[$1]}" \
        "--listen-peer-urls=https://${PEER[$1]}" "--advertise-client-urls=https://${CLIENT[$1]}" \
        "--listen-client-urls=https://${CLIENT[$1]},unixs://m$1:0" --metrics=extensive "--listen-metrics-urls=https://${EXTRA[$1]}"
}

state=new start_pod 1 1
wait_serving 1
etcdctl_on 1 put a 1
etcdctl_on 1 snapshot save snapshot.db
etcdctl_on 1 put lost 1
expect_output etcd_server_has_leader http "https://${EXTRA[1]}/metrics"
stop 1

step "restore"
expect_output '"revision":2' etcdutl snapshot status snapshot.db -w json
mkdir backup
mv m1.etcd/* backup
etcdutl snapshot restore snapshot.db --name m1 "--initial-cluster=$(initial_cluster 1)" --initial-cluster-token openshift-etcd-1234 \
    --initial-advertise-peer-urls "https://${PEER[1]}" --data-dir=m1.etcd/restore-1234
mv m1.etcd/restore-1234/* m1.etcd/
rmdir m1.etcd/restore-1234
state=existing
start_pod 1 1
wait_serving 1

step "the operator adds the next member; a sidecar has left a file in its directory"
change_member 1 add m2 --learner --peer-urls="https://${PEER[2]}"
mkdir m2.etcd
echo '{}' >m2.etcd/revision.json
start_pod 2 1 2
change_member 1 promote "$(id_of 1 "${PEER[2]}")"
expect_state <<END
    1 2: serving a=1
    m1 https://peer1 https://client1
    m2 https://peer2 https://client2
END
