# shellcheck shell=bash
# The Compose file of APISIX: Bitnami's image with variables only, and a client that uses nothing
# but the JSON gateway.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_container() {
    # The file leaves the peer URLs at etcd's default, which is not a reserved port.
    start 1 env ETCD_ENABLE_V2=true ALLOW_NONE_AUTHENTICATION=yes ETCD_DATA_DIR=volume/data ETCD_NAME= ETCD_INITIAL_CLUSTER= \
        "ETCD_ADVERTISE_CLIENT_URLS=http://localhost:${CLIENT[1]#*:}" "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:${CLIENT[1]#*:}" \
        "ETCD_LISTEN_PEER_URLS=http://${PEER[1]}" etcd
}
call_gateway() { http "${ENDPOINT[1]}/v3/$1" --header "Host: etcd:2379" --data "$2" "${@:3}"; }
base64_of() { printf %s "$1" | base64; }

start_container
wait_serving 1
step "apisix init_etcd"
has_version() { [[ $(http "${ENDPOINT[1]}/version") == *'"etcdcluster":"3.'[4-9].* ]]; }
eventually has_version
expect_output '"revision":"2"' call_gateway kv/put "{\"key\":\"$(base64_of /apisix/routes/)\",\"value\":\"$(base64_of init_dir)\"}"
etcdctl_on 1 put /apisix/routes/1 route

step "after a restart, a watch continues at the next revision"
stop 1
start_container
expect_state <<END
    1: serving /apisix/routes/=init_dir /apisix/routes/1=route
    $(etcd_or_quorate "default http://localhost:2380" "$(uname -n) http://peer1") http://localhost:client1
END
range="\"key\":\"$(base64_of /apisix/)\",\"range_end\":\"$(base64_of /apisix0)\""
call_gateway watch "{\"create_request\":{$range,\"start_revision\":3}}" --no-buffer >events 2>/dev/null &
eventually grep -qs "$(base64_of route)" events
stop 1
