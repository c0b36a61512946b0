# shellcheck shell=bash
# The Compose file of Milvus: one member without a name, Go's flags with one dash, and a container
# that is created anew.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_container() {
    # The file leaves the peer URLs at etcd's default, which is not a reserved port.
    start 1 env ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000 ETCD_QUOTA_BACKEND_BYTES=4294967296 \
        ETCD_SNAPSHOT_COUNT=50000 "ETCD_LISTEN_PEER_URLS=http://${PEER[1]}" \
        etcd "-advertise-client-urls=http://${CLIENT[1]}" -listen-client-urls "http://0.0.0.0:${CLIENT[1]#*:}" --data-dir volume
}

mkdir -m 755 volume volume/lost+found
start_container
wait_serving 1
expect_output "is healthy" etcdctl_on 1 endpoint health
etcdctl_on 1 put by-dev/meta/a 1
lease=$(etcdctl_on 1 lease grant 600 | cut -d' ' -f2)
etcdctl_on 1 put by-dev/meta/session 2 --lease="$lease"
member=$(etcdctl_on 1 member list)

crash 1
start_container
expect_state <<END
    1: serving by-dev/meta/a=1 by-dev/meta/session=2
    $(etcd_or_quorate "default http://localhost:2380" "$(uname -n) http://peer1") http://client1
END
expect_output "$member" etcdctl_on 1 member list
expect_output "by-dev/meta/session" etcdctl_on 1 lease timetolive "$lease" --keys
