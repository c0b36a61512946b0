# shellcheck shell=bash
# etcd's guide to clustering, with lists as templates write them: in any order, with a comma at the end, with mistakes.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

member 1 --initial-cluster "m1=http://${PEER[1]},m2=http://${PEER[1]}"
if is_etcd; then
    is_refused 1 "duplicate url"
else
    eventually grep -q "duplicate url" machine1.log
    stop 1
    rm -r m1.etcd
fi
member 1 --initial-cluster "$(cluster 2 3)"
is_refused 1 "couldn't find local name"

m1="m1=http://${EXTRA[1]},m1=http://${PEER[1]}"
peers=http://${EXTRA[1]},http://${PEER[1]}
member 1 --initial-cluster "$m1,$(cluster 2)," --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers"
member 2 --initial-cluster "$(cluster 2),$m1" --advertise-client-urls "http://${EXTRA[2]},http://${CLIENT[2]}"
serve 1 2
on 1 put a 1
# etcd sorts the URLs of a member.
outcome <<END
    1 2: serving a=1
    m1 $(either http://peer1,http://extra1 http://extra1,http://peer1) http://client1
    m2 http://peer2 $(either http://client2,http://extra2 http://extra2,http://client2)
END
