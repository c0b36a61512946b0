# shellcheck shell=bash
# etcd's guide to maintenance: the space quota is exceeded, and the cluster is brought back.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_member 1 --initial-cluster "$(initial_cluster 1)" --quota-backend-bytes=$((4 * 1024 * 1024))
wait_serving 1
etcdctl_on 1 put a 1

head -c $((1024 * 1024)) /dev/urandom >value
is_full() { ! etcdctl_on 1 put key <value 2>error; }
eventually is_full
expect_output "database space exceeded" cat error
expect_output "alarm:NOSPACE" etcdctl_on 1 alarm list
expect_output "alarm:NOSPACE" etcdctl_on 1 endpoint status
fails_with "database space exceeded" etcdctl_on 1 put b 2
fails_with "database space exceeded" etcdctl_on 1 lease grant 60
fails_with 503 http "${ENDPOINT[1]}/health"
expect_output '"health":"true"' http "${ENDPOINT[1]}/health?exclude=NOSPACE"
expect_output 1 etcdctl_on 1 get a --print-value-only

step "the alarm outlasts a restart"
stop 1
start_member 1 --quota-backend-bytes=$((4 * 1024 * 1024))
expect_output "alarm:NOSPACE" etcdctl_on 1 alarm list
etcdctl_on 1 snapshot save full.db

step "delete, compact, defragment, disarm"
expect_output 1 etcdctl_on 1 del key
revision=$(etcdctl_on 1 endpoint status --write-out=json | grep -Eo '"revision":[0-9]*' | cut -d: -f2)
expect_output "compacted revision $revision" etcdctl_on 1 compact --physical "$revision"
expect_output "Finished defragmenting" etcdctl_on 1 defrag
etcdctl_on 1 alarm disarm
etcdctl_on 1 put b 2
fails_with "required revision has been compacted" etcdctl_on 1 get a --rev=2
[ -z "$(etcdctl_on 1 alarm list)" ] || fail "an alarm remains"
expect_output '"health":"true"' http "${ENDPOINT[1]}/health"
expect_state <<END
    1: serving a=1 b=2
    m1 http://peer1 http://client1
END
