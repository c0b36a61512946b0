# shellcheck shell=bash
# A running cluster moves to TLS, one member at a time: first all get certificates, then each one an https URL.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

found_three
certificates pki

step "certificates, and TLS for clients"
CLIENT_SCHEME=https
# etcdctl would use the certificates for http as well.
on() {
    if [[ ${ENDPOINT[$1]} == https:* ]]; then
        etcdctl --endpoints "${ENDPOINT[$1]}" "${@:2}"
    else
        env -u ETCDCTL_CACERT -u ETCDCTL_CERT -u ETCDCTL_KEY etcdctl --endpoints "${ENDPOINT[$1]}" "${@:2}"
    fi
}
for n in 1 2 3; do
    stop $n
    member $n
    serve 1 2 3
done
outcome_is_three "a=1"

step "TLS between members"
PEER_SCHEME=https
for n in 1 2 3; do
    other=$((n % 3 + 1))
    on $other member update "$(id_of $other m$n,)" --peer-urls="https://${PEER[n]}"
    stop $n
    member $n
    serve 1 2 3
done
on 1 put b 2
outcome_is_three "a=1 b=2"
fails_with "deadline exceeded" briefly env -u ETCDCTL_CERT -u ETCDCTL_KEY etcdctl --endpoints "${ENDPOINT[1]}" get a
