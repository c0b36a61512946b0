# shellcheck shell=bash
# Functions for the parts of scripts/make-fixtures that run nodes, to be sourced. $out (the folder for the results), $quorate
# (the binary) and $network (the first three numbers of the peer addresses) must be set. The data contains these addresses,
# so tests/system/upgrade uses the same ones. No other program uses them.

work=$(mktemp -d "${TMPDIR:-/var/tmp}/quorate-fixtures.XXXXXX")
nodes=127.0.0.1:32001,127.0.0.1:32002,127.0.0.1:32003
node_pids=()
leases=()
# Where `q` sends its commands.
endpoints=$nodes

clean_up() {
  local status=$? running
  mapfile -t running < <(jobs -pr)
  [ ${#running[@]} -eq 0 ] || kill -9 "${running[@]}" || true
  wait
  [ "$status" -eq 0 ] || tail -n 5 "$work"/*.log >&2
  rm -rf "$work"
}
trap clean_up EXIT

# await COMMAND…: waits until the command succeeds.
await() {
  local deadline=$((SECONDS + 60))
  until "$@" >"$work/await.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "never succeeded: $*" >&2; return 1; }
    sleep 0.1
  done
}

# start_node NUMBER NAME FLAG…: the number determines the addresses.
start_node() {
  local client=http://127.0.0.1:3200$1 peer=http://${network:?}.$1:14380
  "${quorate:?}" node --name "$2" --data-dir "$work/$2" --listen-client-urls "$client" --advertise-client-urls "$client" \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" \
    --initial-cluster-token fixture --log-level warn "${@:3}" >>"$work/$2.log" 2>&1 &
  node_pids+=($!)
}

# start_nodes SNAPSHOT_COUNT [FLAG…]: starts n1, n2 and n3, and waits until each of them knows a leader.
start_nodes() {
  local n members=n1=http://$network.1:14380,n2=http://$network.2:14380,n3=http://$network.3:14380
  start_node 1 n1 --zone rack-1 --initial-cluster "$members" --snapshot-count "$@"
  for n in 2 3; do start_node "$n" "n$n" --initial-cluster "$members" --snapshot-count "$@"; done
  for n in 1 2 3; do await knows_leader "$n"; done
}

knows_leader() { curl -fsS --noproxy '*' "http://127.0.0.1:3200$1/metrics" | grep -x 'etcd_server_has_leader 1'; }

stop_nodes() {
  kill "${node_pids[@]}"
  wait "${node_pids[@]}"
  node_pids=()
}

q() { "$quorate" "$@" --endpoints "$endpoints"; }

# ask ARGUMENT…: runs a client command, and prints a line with the part of its output that later builds must reproduce.
ask() {
  q "$@" -w json | python3 -c '
import base64, json, sys
passing = {"cluster_id", "member_id", "raft_term", "clientURLs", "ttl", "leader", "term", "healthy", "health", "role",
           "for_ms", "next", "decisions", "failure_tolerance", "min_voters", "max_voters", "reap_after_ms"}
def lasting(answer):
    if isinstance(answer, dict):
        return {name: lasting(value) for name, value in answer.items() if name not in passing}
    return [lasting(value) for value in answer] if isinstance(answer, list) else answer
answer = lasting(json.load(sys.stdin))
# etcd lists the keys of a lease in a random order.
if answer.get("keys"):
    answer["keys"].sort(key=base64.b64decode)
print(json.dumps({"ask": sys.argv[1:], "answer": answer}))' "$@"
}

# ask_keys OLD [FLAG…]: asks for all keys, now and at the revision OLD.
ask_keys() {
  ask get '' --from-key "${@:2}"
  ask get '' --from-key --rev "$1" "${@:2}"
}

# Asks for leases, users and roles.
ask_metadata() {
  local lease
  for lease in "${leases[@]}"; do ask lease timetolive "$lease" --keys; done
  ask user list
  ask user get writer
  ask user get guest
  ask role list
  ask role get app
}

# ask_everything: asks for keys, leases, users, roles, and the history with its times and authors.
ask_everything() {
  ask_keys "$compacted"
  ask_metadata
  ask history '' --prefix
}

# revision CONSISTENCY
revision() {
  q get greeting --consistency "$1" -w json | python3 -c 'import json, sys; print(json.load(sys.stdin)["header"]["revision"])'
}

grant() { q lease grant "$1" -w simple | awk '{print $2}'; }

# Prints about this many bytes. The lines are numbered, so that mix-ups are detected, and compress well.
text() { awk -v bytes="$1" 'BEGIN { for (n = 0; n < bytes / 500; n++) printf "%07d%492s\n", n, "" }'; }

# Writes the data that tests/fixtures/README.md lists. Sets $compacted and $leases. $largest is the size of one value,
# and $before_compaction names a function.
fill() {
  local n
  q put greeting hello
  q put greeting 'hello again'
  q put greeting "good bye"
  q put $'binary/\xff\x01' $'\xfe\n'
  q put empty ''
  for n in $(seq 20); do q put "many/$n" "$n"; done
  text 10000 | q put large/1
  text 10000 | q put large/2
  text "${largest:-300000}" | q put large/3
  q put gone before
  q del gone
  q del many/1 many/15
  compacted=$(revision l)
  q put many/3 'written again'
  "${before_compaction:-true}"
  q compact "$compacted"
  q txn <<'T'
version("gone") = "0"

put gone 'and back'
del empty
get greeting

T
  leases+=("$(grant 1000000000)")
  leases+=("$(grant 900000000)")
  q put leased/1 x --lease "${leases[0]}"
  q put leased/2 y --lease "${leases[0]}"
  q user add root:root-secret
  q user add writer:writer-secret
  q user add guest --no-password
  q user grant-role root root
  q role add app
  q role grant-permission app readwrite app/ --prefix
  q role grant-permission app read greeting
  q user grant-role writer app
  q put app/owner writer
} >/dev/null

# Writes enough that nodes with a snapshot count of 10 purge the beginning of their logs.
write_more() {
  local n
  for n in $(seq 40); do q put "later/$((n % 7))" "$n"; done
} >/dev/null

# keep ARCHIVE FILE…: copies files from $work into the folder of an archive.
keep() {
  mkdir -p "${out:?}/$1"
  (cd "$work" && cp --archive --parents "${@:2}" "$out/$1")
}
