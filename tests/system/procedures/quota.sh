# shellcheck shell=bash
# etcd's guide to maintenance: the space quota is exceeded, and the cluster is brought back.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

member 1 --initial-cluster "$(cluster 1)" --quota-backend-bytes=$((4 * 1024 * 1024))
serve 1
on 1 put a 1

head -c $((1024 * 1024)) /dev/urandom >value
is_full() { ! on 1 put key <value 2>error; }
eventually is_full
prints "database space exceeded" cat error
prints "alarm:NOSPACE" on 1 alarm list
prints "alarm:NOSPACE" on 1 endpoint status
fails_with "database space exceeded" on 1 put b 2
fails_with "database space exceeded" on 1 lease grant 60
fails_with 503 http "${ENDPOINT[1]}/health"
prints '"health":"true"' http "${ENDPOINT[1]}/health?exclude=NOSPACE"
prints 1 on 1 get a --print-value-only

step "the alarm outlasts a restart"
stop 1
member 1 --quota-backend-bytes=$((4 * 1024 * 1024))
prints "alarm:NOSPACE" on 1 alarm list
on 1 snapshot save full.db

step "delete, compact, defragment, disarm"
prints 1 on 1 del key
revision=$(on 1 endpoint status --write-out=json | grep -Eo '"revision":[0-9]*' | cut -d: -f2)
prints "compacted revision $revision" on 1 compact --physical "$revision"
prints "Finished defragmenting" on 1 defrag
on 1 alarm disarm
on 1 put b 2
fails_with "required revision has been compacted" on 1 get a --rev=2
[ -z "$(on 1 alarm list)" ] || fail "an alarm remains"
prints '"health":"true"' http "${ENDPOINT[1]}/health"
outcome <<END
    1: serving a=1 b=2
    m1 http://peer1 http://client1
END
