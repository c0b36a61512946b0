# shellcheck shell=bash
# etcd's guide to runtime reconfiguration: each member gets a new peer URL, first with
# `member update`, then by a restart.
# shellcheck source=tests/system/procedures/lib.sh
. "${0%/*}/lib.sh"

bootstrap_three_members
# The leader is the first, so that it is certainly among them.
first=$(leader)
for n in "$first" $((first % 3 + 1)) $(((first + 1) % 3 + 1)); do
    step "m$n"
    etcdctl_on "$n" member update "$(id_of "$n" "m$n,")" --peer-urls="http://${EXTRA[n]}"
    wait_serving $((n % 3 + 1)) $(((n + 1) % 3 + 1))
    stop "$n"
    start_member "$n" --listen-peer-urls "http://${EXTRA[n]}" --initial-advertise-peer-urls "http://${EXTRA[n]}"
    wait_serving 1 2 3
done
etcdctl_on 1 put b 2

step "a new client URL only needs a restart"
stop 3
start_member 3 --listen-peer-urls "http://${EXTRA[3]}" --initial-advertise-peer-urls "http://${EXTRA[3]}" \
    --listen-client-urls "http://${CLIENT[3]},http://${CLIENT[4]}" --advertise-client-urls "http://${CLIENT[4]}"
expect_state <<END
    1 2 3: serving a=1 b=2
    m1 http://extra1 http://client1
    m2 http://extra2 http://client2
    m3 http://extra3 http://client4
END
fails_with "Peer URLs already exists" etcdctl_on 1 member update "$(id_of 1 m1,)" --peer-urls="http://${EXTRA[2]}"
