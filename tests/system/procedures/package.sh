# shellcheck shell=bash
# A package's unit with variables only: a log collector reads JSON from a file, and kubeadm checks
# it as an external etcd.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start 1 env "ETCD_LISTEN_CLIENT_URLS=http://${CLIENT[1]}" "ETCD_ADVERTISE_CLIENT_URLS=http://${CLIENT[1]}" \
    "ETCD_LISTEN_PEER_URLS=http://${PEER[1]}" "ETCD_INITIAL_ADVERTISE_PEER_URLS=http://${PEER[1]}" ETCD_NAME=m1 \
    ETCD_DATA_DIR=lib/etcd/default ETCD_LOGGER=zap ETCD_LOG_OUTPUTS=etcd.log etcd
wait_serving 1
etcdctl_on 1 put a 1
expect_state <<END
    1: serving a=1
    m1 http://peer1 http://client1
END

# kubeadm demands 3.5.24, which older releases of etcd do not meet either.
version=$(http "${ENDPOINT[1]}/version" | sed -E 's/.*"etcdserver":"([^"]*)".*/\1/')
expect_output "etcd Version: $version" etcd --version
expect_output ", $version, " etcdctl_on 1 endpoint status
is_etcd || printf '%s\n' 3.5.24 "$version" | sort --check --version-sort || fail "kubeadm refuses $version"

stop 1
[ -s etcd.log ] || fail "the log is empty"
! grep -vE '^\{"level":"[a-z]+","ts":"[^"]+",.*"msg":".*\}$' etcd.log || fail "these lines are not JSON as etcd writes it"
