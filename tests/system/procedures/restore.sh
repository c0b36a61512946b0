# shellcheck shell=bash
# etcd's guide to disaster recovery: every member is restored from one snapshot, and starts without
# --initial-… flags.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

restore() {
    etcdutl snapshot restore snapshot.db --name "m$1" --data-dir "m$1.restored" --initial-cluster "$(initial_cluster 1 2 3)" \
        --initial-cluster-token etcd-cluster-1 --initial-advertise-peer-urls "http://${PEER[$1]}"
}

start_restored() {
    start "$1" etcd --name "m$1" --data-dir "m$1.restored" --listen-client-urls "http://${CLIENT[$1]}" \
        --advertise-client-urls "http://${CLIENT[$1]}" --listen-peer-urls "http://${PEER[$1]}"
}

bootstrap_three_members
etcdctl_on 1 snapshot save snapshot.db
etcdctl_on 1 put lost 1

step "two members are lost and restored; the third still has the old cluster, and stays out"
crash 1 2
for n in 1 2 3; do restore $n; done
start_restored 1
start_restored 2
wait_serving 1 2
etcdctl_on 2 put b 2
expect_state <<END
    1 2: serving a=1 b=2
    m1 http://peer1 http://client1
    m2 http://peer2 http://client2
    $(etcd_or_quorate unstarted m3) http://peer3
    3: not serving
END

step "the third is restored, and has a unit that says 'existing'"
crash 3
start_member 3 --data-dir m3.restored --initial-cluster "$(initial_cluster 1 2 3)" --initial-cluster-state existing
expect_three_members "a=1 b=2"

step "a restore does not overwrite a member"
fails_with "not empty" restore 3
