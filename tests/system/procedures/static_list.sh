# shellcheck shell=bash
# etcd's guide to clustering, with lists as templates write them: in any order, with a comma at the
# end, with mistakes.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

start_member 1 --initial-cluster "m1=http://${PEER[1]},m2=http://${PEER[1]}"
expect_start_error 1 "duplicate url"
start_member 1 --initial-cluster "$(initial_cluster 2 3)"
expect_start_error 1 "couldn't find local name"

m1="m1=http://${EXTRA[1]},m1=http://${PEER[1]}"
peers=http://${EXTRA[1]},http://${PEER[1]}
start_member 1 --initial-cluster "$m1,$(initial_cluster 2)," --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers"
start_member 2 --initial-cluster "$(initial_cluster 2),$m1" --advertise-client-urls "http://${EXTRA[2]},http://${CLIENT[2]}"
wait_serving 1 2
etcdctl_on 1 put a 1
# etcd sorts the URLs of a member.
expect_state <<END
    1 2: serving a=1
    m1 $(etcd_or_quorate http://peer1,http://extra1 http://extra1,http://peer1) http://client1
    m2 http://peer2 $(etcd_or_quorate http://client2,http://extra2 http://extra2,http://client2)
END
