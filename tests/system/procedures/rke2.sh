# shellcheck shell=bash
# RKE2: a configuration file inside the data directory, a second server that joins as a learner, and
# a cluster reset.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

use_new_certificates tls
CLIENT_SCHEME=https PEER_SCHEME=https

# start_server MACHINE [SETTING…]
start_server() {
    local section
    mkdir -p "m$1.etcd"
    printf %s "m$1" >"m$1.etcd/name"
    {
        printf '%s\n' "name: m$1" "data-dir: $PWD/m$1.etcd" "advertise-client-urls: https://${CLIENT[$1]}" \
            "listen-client-urls: https://${CLIENT[$1]}" "listen-peer-urls: https://${PEER[$1]}" \
            "listen-metrics-urls: http://${EXTRA[$1]}" "listen-client-http-urls: https://${EXTRA[$1 + 2]}" \
            "heartbeat-interval: 500" "election-timeout: 2500" "snapshot-count: 10000" "logger: zap" "log-outputs:" "- stderr" \
            "experimental-initial-corrupt-check: true" "experimental-watch-progress-notify-interval: 5000000000" \
            "socket-options:" "  reuse-address: true" "  reuse-port: true" "${@:2}"
        for section in client peer; do
            printf '%s\n' "$section-transport-security:" "  cert-file: tls/node.crt" "  key-file: tls/node.key" \
                "  client-cert-auth: true" "  trusted-ca-file: tls/ca.crt"
        done
    } >"m$1.etcd/config"
    start "$1" etcd "--config-file=m$1.etcd/config"
}

start_server 1 "initial-advertise-peer-urls: https://${PEER[1]}" "initial-cluster: $(initial_cluster 1)" "initial-cluster-state: new"
wait_serving 1
etcdctl_on 1 put a 1
step "every start defragments and clears alarms"
etcdctl_on 1 defrag
etcdctl_on 1 alarm disarm

step "a server joins"
change_member 1 add m2 --learner --peer-urls="https://${PEER[2]}"
start_server 2 "initial-advertise-peer-urls: https://${PEER[2]}" "initial-cluster: $(initial_cluster 1 2)" "initial-cluster-state: existing"
change_member 1 promote "$(id_of 1 "${PEER[2]}")"
wait_serving 2

step "a server that has data gets no initial settings"
stop 2
start_server 2
expect_state <<END
    1 2: serving a=1
    m1 https://peer1 https://client1
    m2 https://peer2 https://client2
END

step "a cluster reset"
crash 1 2
start_server 1 "initial-advertise-peer-urls: https://${PEER[1]}" "force-new-cluster: true"
if ! is_etcd; then
    expect_start_error 1 "quorate recover"
    mv m1.etcd survivor
    "$QUORATE" recover survivor --lost m2 --into m1.etcd --yes
    start_server 1
fi
expect_state <<END
    1: serving a=1
    m1 https://peer1 https://client1
END
