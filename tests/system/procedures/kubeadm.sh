# shellcheck shell=bash
# kubeadm with stacked etcd: init, two joins as learners, an upgrade, and the reset of the first
# machine.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

use_new_certificates pki
CLIENT_SCHEME=https PEER_SCHEME=https

# start_pod MACHINE FLAG…: the static pod, until its startup probe succeeds.
start_pod() {
    start "$1" etcd "--advertise-client-urls=https://${CLIENT[$1]}" --cert-file=pki/node.crt --client-cert-auth=true \
        "--data-dir=m$1.etcd" --experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s \
        "--initial-advertise-peer-urls=https://${PEER[$1]}" --key-file=pki/node.key \
        "--listen-client-urls=https://${CLIENT[$1]}" "--listen-metrics-urls=http://${EXTRA[$1]}" \
        "--listen-peer-urls=https://${PEER[$1]}" "--name=m$1" --peer-cert-file=pki/node.crt --peer-client-cert-auth=true \
        --peer-key-file=pki/node.key --peer-trusted-ca-file=pki/ca.crt --snapshot-count=10000 \
        --trusted-ca-file=pki/ca.crt "${@:2}"
}
is_healthy() { http "http://${EXTRA[$1]}/health?serializable=false" >/dev/null 2>&1; }

step "init"
# The kubelet creates the directory.
mkdir -m 755 m1.etcd m2.etcd m3.etcd
start_pod 1 "--initial-cluster=$(initial_cluster 1)"
eventually is_healthy 1
etcdctl_on 1 put /registry/a 1

joined=(1)
for n in 2 3; do
    step "join m$n"
    change_member 1 add m$n --learner --peer-urls="https://${PEER[n]}"
    joined+=("$n")
    start_pod $n "--initial-cluster=$(initial_cluster "${joined[@]}")" --initial-cluster-state=existing
    change_member 1 promote "$(id_of 1 "${PEER[n]}")"
    eventually is_healthy $n
    etcdctl_on 1 endpoint status --cluster
done
expect_three_members /registry/a=1

step "an upgrade writes a manifest that lists only the member itself"
stop 2
start_pod 2 "--initial-cluster=$(initial_cluster 2)"
expect_three_members /registry/a=1

step "a reset"
change_member 2 remove "$(id_of 2 "${PEER[1]}")"
wait_exit 1
wait_serving 2 3
etcdctl_on 2 put /registry/b 2
expect_state <<END
    2 3: serving /registry/a=1 /registry/b=2
    m2 https://peer2 https://client2
    m3 https://peer3 https://client3
END
