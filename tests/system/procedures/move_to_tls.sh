# shellcheck shell=bash
# A running cluster moves to TLS, one member at a time: first all get certificates, then each one an
# https URL.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

bootstrap_three_members
use_new_certificates pki

step "certificates, and TLS for clients"
CLIENT_SCHEME=https
# etcdctl would use the certificates for http as well.
etcdctl_on() {
    if [[ ${ENDPOINT[$1]} == https:* ]]; then
        etcdctl --endpoints "${ENDPOINT[$1]}" "${@:2}"
    else
        env -u ETCDCTL_CACERT -u ETCDCTL_CERT -u ETCDCTL_KEY etcdctl --endpoints "${ENDPOINT[$1]}" "${@:2}"
    fi
}
for n in 1 2 3; do
    stop $n
    start_member $n
    wait_serving 1 2 3
done
expect_three_members "a=1"

step "TLS between members"
PEER_SCHEME=https
for n in 1 2 3; do
    other=$((n % 3 + 1))
    etcdctl_on $other member update "$(id_of $other m$n,)" --peer-urls="https://${PEER[n]}"
    stop $n
    start_member $n
    wait_serving 1 2 3
done
etcdctl_on 1 put b 2
expect_three_members "a=1 b=2"
fails_with "deadline exceeded" with_short_timeout env -u ETCDCTL_CERT -u ETCDCTL_KEY etcdctl --endpoints "${ENDPOINT[1]}" get a
