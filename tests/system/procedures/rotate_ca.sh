# shellcheck shell=bash
# A cluster gets a new CA without an outage: members trust both, get new certificates, and then trust only the new one.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

certificates new
certificates pki
cp -r pki old
CLIENT_SCHEME=https PEER_SCHEME=https
found_three

restart_each() {
    local n
    for n in 1 2 3; do
        stop $n
        member $n
        serve $n
    done
}

step "both CAs"
cat old/ca.crt new/ca.crt >pki/ca.crt
restart_each

step "new certificates need no restart"
cp new/node.* pki
export ETCDCTL_CACERT=new/ca.crt ETCDCTL_CERT=new/node.crt ETCDCTL_KEY=new/node.key
outcome_is_three "a=1"

step "only the new CA"
cp new/ca.crt pki
restart_each
on 3 put b 2
outcome_is_three "a=1 b=2"
ETCDCTL_CERT=old/node.crt ETCDCTL_KEY=old/node.key fails_with "deadline exceeded" briefly on 1 get a
