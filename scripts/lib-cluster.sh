# shellcheck shell=bash
# Functions for benchmarks and fixtures, to be sourced: they build Quorate and run a cluster on fixed ports. The
# ports are below the range for outgoing connections, so they are still free when a node restarts. The variables
# $work (a directory) and $quorate (the binary of this tree) must be set. $pids contains the process IDs by node
# number.
#
# They start nodes themselves, unlike the demo and the tests (kv_process::child), because they also start etcd and earlier
# releases without building this tree.

pids=()
scheme=http host=127.0.0.1 tls_flags=()

# set_size NODES: sets how many nodes the next clusters have, up to nine.
set_size() {
  local n
  size=$1 endpoints='' members=''
  for ((n = 1; n <= size; n++)); do
    endpoints+=${endpoints:+,}$host:2${n}079
    members+=${members:+,}n$n=$scheme://$host:2${n}080
  done
}
set_size 3

# use_tls: the next clusters use TLS and require certificates, from clients and from each other.
use_tls() {
  local certs=${work:?}/certs
  "${quorate:?}" certs "$certs" --host localhost,127.0.0.1,127.0.0.2 >/dev/null
  tls_flags=(
    --cert-file "$certs/server.pem" --key-file "$certs/server-key.pem"
    --trusted-ca-file "$certs/client-ca.pem" --client-cert-auth
    --peer-cert-file "$certs/peer.pem" --peer-key-file "$certs/peer-key.pem"
    --peer-trusted-ca-file "$certs/peer-ca.pem" --peer-client-cert-auth
  )
  export ETCDCTL_CACERT=$certs/client-ca.pem ETCDCTL_CERT=$certs/user-root.pem ETCDCTL_KEY=$certs/user-root-key.pem
  scheme=https
  set_size "$size"
}

# usage: prints the comment at the head of the script.
usage() { sed -n '2,/^set /{/^#/s/^# \{0,1\}//p;}' "$0"; }

# binary_of_this_tree [PROFILE]: prints the path of the binary, which is QUORATE_BINARY or a new build. The default
# profile is dist, as in releases.
binary_of_this_tree() {
  local profile=${1:-dist}
  if [ -n "${QUORATE_BINARY:-}" ]; then
    realpath "$QUORATE_BINARY"
  else
    echo "building …" >&2
    cargo build --profile "$profile" --quiet --locked --bin quorate && echo "$PWD/target/$profile/quorate"
  fi
}

# binary_of REVISION [PROFILE]: the same for another revision, which is only built once. Source and build are kept
# in target/revisions.
binary_of() {
  local commit home=$PWD/target/revisions profile=${2:-dist} binary
  commit=$(git rev-parse --quiet --verify --short=12 "$1^{commit}") || { echo "there is no revision $1" >&2; return 2; }
  binary=$home/quorate-$commit-$profile
  if [ ! -x "$binary" ]; then
    if [ -d "$home/source" ]; then
      git -C "$home/source" checkout --quiet --detach "$commit"
    else
      git worktree prune && git worktree add --quiet --detach "$home/source" "$commit"
    fi || return
    # Earlier revisions used the profile release for this.
    grep -qF "[profile.$profile]" "$home/source/Cargo.toml" || profile=release
    echo "building $1 …" >&2
    (cd "$home/source" && CARGO_TARGET_DIR=$home/build cargo build --profile "$profile" --quiet --locked --bin quorate) &&
      cp "$home/build/$profile/quorate" "$binary" || return
  fi
  echo "$binary"
}

# start_node NAME NUMBER BINARY…: starts or restarts one node, with etcd's flags. If $joins is set, it uses --join instead
# of a static list, so that a node without data can join again.
start_node() {
  local dir=${work:?}/$1-$2 n=$2
  local bootstrap=(--initial-cluster "$members" --initial-cluster-token bench --initial-cluster-state new)
  [ -z "${joins:-}" ] || bootstrap=(--join "${members//n?=/}" --bootstrap-expect "$size")
  shift 2
  "$@" --name "n$n" --data-dir "$dir" \
    --listen-client-urls "$scheme://$host:2${n}079" --advertise-client-urls "$scheme://$host:2${n}079" \
    --listen-peer-urls "$scheme://$host:2${n}080" --initial-advertise-peer-urls "$scheme://$host:2${n}080" \
    "${bootstrap[@]}" "${tls_flags[@]}" --log-level error >>"$dir.log" 2>&1 &
  pids[n]=$!
}

# start_cluster NAME BINARY…: starts all nodes and waits until a write succeeds.
start_cluster() {
  local name=$1 n
  shift
  for ((n = 1; n <= size; n++)); do start_node "$name" "$n" "$@"; done
  local until=$((SECONDS + 30))
  until "${quorate:?}" put --endpoints "$endpoints" quorate-bench/ready yes >/dev/null 2>&1; do
    [ $SECONDS -lt $until ] || { echo "$name did not start:" >&2; tail -5 "$work/$name"-*.log >&2; exit 1; }
    sleep 0.2
  done
}

# stop_cluster: kills all running nodes.
stop_cluster() {
  [ ${#pids[@]} -eq 0 ] || kill -9 "${pids[@]}" 2>/dev/null || true
  [ ${#pids[@]} -eq 0 ] || wait "${pids[@]}" 2>/dev/null || true
  pids=()
}

# memory_mb: prints the resident memory of the largest node.
memory_mb() {
  local pid
  for pid in "${pids[@]}"; do awk '/^VmRSS/ {print int($2 / 1024)}' "/proc/$pid/status"; done | sort -n | tail -1
}

# cpu_ms: prints the processor time of all nodes since they started.
cpu_ms() {
  local pid
  for pid in "${pids[@]}"; do cat "/proc/$pid/stat"; done |
    awk -v hz="$(getconf CLK_TCK)" '{ sub(/^.*\) /, ""); ticks += $12 + $13 } END { print ticks * 1000 / hz }'
}
