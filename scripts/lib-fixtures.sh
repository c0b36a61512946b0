# shellcheck shell=bash
# Functions for the parts of scripts/make-fixtures that run nodes, to be sourced. $out (the folder
# for the results), $quorate (the binary) and $network (the first three numbers of the peer
# addresses) must be set. The data contains these addresses, so tests/system/upgrade uses the same
# ones. No other program uses them.

work=$(mktemp -d "${TMPDIR:-/var/tmp}/quorate-fixtures.XXXXXX")
nodes=127.0.0.1:32001,127.0.0.1:32002,127.0.0.1:32003
node_pids=()
leases=()
# Where `run_client` sends its commands.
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

# start_nodes SNAPSHOT_COUNT [FLAG…]: starts n1, n2 and n3, and waits until each of them knows a
# leader.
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

run_client() { "$quorate" "$@" --endpoints "$endpoints"; }

# record_answer ARGUMENT…: runs a client command, and prints a line with the part of its output that
# later builds must reproduce.
record_answer() {
  run_client "$@" -w json | python3 -c '
import base64, json, sys
volatile = {"cluster_id", "member_id", "raft_term", "clientURLs", "ttl", "leader", "term", "healthy", "health", "role",
           "for_ms", "next", "decisions", "failure_tolerance", "min_voters", "max_voters", "reap_after_ms",
           "rejected_writes", "enforced"}
def stable_part(answer):
    if isinstance(answer, dict):
        return {name: stable_part(value) for name, value in answer.items() if name not in volatile}
    return [stable_part(value) for value in answer] if isinstance(answer, list) else answer
answer = stable_part(json.load(sys.stdin))
# etcd lists the keys of a lease in a random order.
if answer.get("keys"):
    answer["keys"].sort(key=base64.b64decode)
print(json.dumps({"ask": sys.argv[1:], "answer": answer}))' "$@"
}

# record_keys OLD [FLAG…]: asks for all keys, now and at the revision OLD.
record_keys() {
  record_answer get '' --from-key "${@:2}"
  record_answer get '' --from-key --rev "$1" "${@:2}"
}

# Asks for leases, users and roles.
record_metadata() {
  local lease
  for lease in "${leases[@]}"; do record_answer lease timetolive "$lease" --keys; done
  record_answer user list
  record_answer user get writer
  record_answer user get guest
  record_answer role list
  record_answer role get app
}

# record_everything: asks for keys, leases, users, roles, and the history with its times and
# authors.
record_everything() {
  record_keys "$compacted"
  record_metadata
  record_answer history '' --prefix
}

# revision l|s: prints the current revision, from a linearizable or a serializable read.
revision() {
  run_client get greeting --consistency "$1" -w json | python3 -c 'import json, sys; print(json.load(sys.stdin)["header"]["revision"])'
}

grant_lease() { run_client lease grant "$1" -w simple | awk '{print $2}'; }

# Prints about this many bytes. The lines are numbered, so that mix-ups are detected, and compress
# well.
generate_text() { awk -v bytes="$1" 'BEGIN { for (n = 0; n < bytes / 500; n++) printf "%07d%492s\n", n, "" }'; }

# Writes the data that tests/fixtures/README.md lists. Sets $compacted and $leases. $largest is the
# size of one value, and $before_compaction names a function.
write_sample_data() {
  local n
  run_client put greeting hello
  run_client put greeting 'hello again'
  run_client put greeting "good bye"
  run_client put $'binary/\xff\x01' $'\xfe\n'
  run_client put empty ''
  for n in $(seq 20); do run_client put "many/$n" "$n"; done
  generate_text 10000 | run_client put large/1
  generate_text 10000 | run_client put large/2
  generate_text "${largest:-300000}" | run_client put large/3
  run_client put gone before
  run_client del gone
  run_client del many/1 many/15

  compacted=$(revision l)
  run_client put many/3 'written again'
  "${before_compaction:-true}"
  run_client compact "$compacted"
  run_client txn <<'T'
version("gone") = "0"

put gone 'and back'
del empty
get greeting

T

  leases+=("$(grant_lease 1000000000)")
  leases+=("$(grant_lease 900000000)")
  run_client put leased/1 x --lease "${leases[0]}"
  run_client put leased/2 y --lease "${leases[0]}"

  run_client user add root:root-secret
  run_client user add writer:writer-secret
  run_client user add guest --no-password
  run_client user grant-role root root
  run_client role add app
  run_client role grant-permission app readwrite app/ --prefix
  run_client role grant-permission app read greeting
  run_client user grant-role writer app
  run_client put app/owner writer
} >/dev/null

# Writes enough that nodes with a snapshot count of 10 purge the beginning of their logs.
write_more() {
  local n
  for n in $(seq 40); do run_client put "later/$((n % 7))" "$n"; done
} >/dev/null

# save_fixture ARCHIVE FILE…: copies files from $work into the folder of an archive.
save_fixture() {
  mkdir -p "${out:?}/$1"
  (cd "$work" && cp --archive --parents "${@:2}" "$out/$1")
}
