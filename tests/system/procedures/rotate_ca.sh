# shellcheck shell=bash
# A cluster gets a new CA without an outage: members trust both, get new certificates, and then
# trust only the new one.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

use_new_certificates new
use_new_certificates pki
cp -r pki old
CLIENT_SCHEME=https PEER_SCHEME=https
bootstrap_three_members

restart_each() {
    local n
    for n in 1 2 3; do
        stop $n
        start_member $n
        wait_serving $n
    done
}

step "both CAs"
cat old/ca.crt new/ca.crt >pki/ca.crt
restart_each

step "new certificates need no restart"
cp new/node.* pki
export ETCDCTL_CACERT=new/ca.crt ETCDCTL_CERT=new/node.crt ETCDCTL_KEY=new/node.key
expect_three_members "a=1"

step "only the new CA"
cp new/ca.crt pki
restart_each
etcdctl_on 3 put b 2
expect_three_members "a=1 b=2"
ETCDCTL_CERT=old/node.crt ETCDCTL_KEY=old/node.key fails_with "deadline exceeded" with_short_timeout etcdctl_on 1 get a
