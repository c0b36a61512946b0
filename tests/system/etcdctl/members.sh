# Commands that address individual members, and changes of leader. The system has three members.
. ./lib.sh

# Waits until all members have registered their client addresses.
until_printed "3 addresses" sh -c 'etcdctl member list -w json | grep -o clientURLs | wc -l | sed "s/$/ addresses/"'
# Connects to the members directly, even if there is a balancer.
ETCDCTL_ENDPOINTS=$(etcdctl member list | cut -d, -f5 | tr -d " " | paste -sd,)

# Passes the endpoints as a flag, because `move-leader` of etcdctl 3.5.1 misreads the environment variable.
move_leader() {
    local endpoints=$ETCDCTL_ENDPOINTS
    (unset ETCDCTL_ENDPOINTS; etcdctl --endpoints="$endpoints" move-leader "$@")
}

# For each member: its ID, whether it leads, and whether it is a learner. Releases have different columns between them.
roles() {
    etcdctl endpoint status --cluster | sed -E 's/^[^,]*, ([^,]*), .*, (true|false), (true|false), [0-9].*/\1 \2 \3/'
}
count_roles() { roles | cut -d' ' -f2,3 | sort; }

# who true|false: the IDs of the members that are leader, or are not.
who() {
    roles | awk -v leads="$1" '$2 == leads { print $1 }'
}

run sh -c 'etcdctl member list | cut -d, -f2,3,6 | sort'
run etcdctl endpoint health --cluster
run count_roles
run sh -c 'etcdctl endpoint status --cluster -w json | grep -o Endpoint'
run sh -c 'etcdctl endpoint status --cluster -w fields | grep -c ClusterID'
run etcdctl put a 1
# Members that have caught up have the same data.
until_printed "one hash" sh -c 'etcdctl endpoint hashkv --cluster | cut -d" " -f2 | sort -u | wc -l | sed "s/^1$/one hash/"'
run sh -c 'etcdctl endpoint hashkv --cluster | wc -l'
run etcdctl defrag --cluster

leader=$(who true)
heir=$(who false | head -n 1)
run move_leader 1234
run move_leader zz
run move_leader
run move_leader "$heir"
until_printed "$heir" who true
[ "$(who true)" = "$heir" ] && echo "the heir leads"
run move_leader "$leader"
run etcdctl get a
run etcdctl endpoint health
