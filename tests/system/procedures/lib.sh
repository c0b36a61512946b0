# shellcheck shell=bash
# Functions for the procedures in this directory. A procedure runs in an empty directory, with these
# variables:
#
#   SYSTEM       etcd or quorate
#   PATH         etcd and etcdutl are those of SYSTEM; etcdctl is always the real one
#   QUORATE      the program
#   FIRST_PORT   the first of the ports that are reserved for it
set -Eeuo pipefail
shopt -s inherit_errexit

# Timeout for an expectation. It is long because the build is not optimized and the machine is busy.
WITHIN_SECONDS=${WITHIN_SECONDS:-60}
# A node that takes longer to answer counts as not serving, until it is asked again.
ANSWERS_WITHIN=2s
POLL_SECONDS=0.2

unset "${!ETCD@}"
export ETCDCTL_API=3 ETCDCTL_DIAL_TIMEOUT=${WITHIN_SECONDS}s ETCDCTL_COMMAND_TIMEOUT=${WITHIN_SECONDS}s

# The addresses of the machines 1 to 5. Expected states call them client1, peer1, extra1 and so on.
CLIENT=() PEER=() EXTRA=()
address_names=''
for machine in 1 2 3 4 5; do
    port=$((FIRST_PORT + 3 * (machine - 1)))
    # shellcheck disable=SC2034 # Only procedures use EXTRA.
    CLIENT[machine]=127.0.0.1:$port PEER[machine]=127.0.0.1:$((port + 1)) EXTRA[machine]=127.0.0.1:$((port + 2))
    for kind in client peer extra; do
        address_names+="s/127.0.0.1:$port/$kind$machine/g; s/localhost:$port/localhost:$kind$machine/g;"
        port=$((port + 1))
    done
done

# The process on each machine that was started and not stopped by the procedure, and the URL at
# which clients reach it.
PROCESS=() ENDPOINT=()
# The schemes in `start_member`, `initial_cluster` and `start`.
CLIENT_SCHEME=http PEER_SCHEME=http
# The flags for certificates in `start_member`.
TLS_FLAGS=()

# Nodes end when this input is closed, however the test ends.
exec 9<&0

clean_up() {
    local code=$? log
    [ ${#PROCESS[@]} = 0 ] || kill -KILL "${PROCESS[@]}" 2>/dev/null || true
    wait 2>/dev/null
    [ $code != 0 ] || return 0
    for log in machine*.log; do
        [ ! -f "$log" ] || { echo "--- $log ---"; tail -n 12 "$log" | cut -c-400; }
    done
}
trap clean_up EXIT
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND"' ERR

fail() {
    printf 'line %s: %s\n' "${BASH_LINENO[-2]}" "$*" >&2
    exit 1
}

step() { echo "[$SECONDS s] $*"; }

# etcd_or_quorate FOR-ETCD FOR-QUORATE: an intended difference. docs/reference/etcd-compatibility.md
# has the reason for each one.
etcd_or_quorate() {
    if is_etcd; then echo "$1"; else echo "$2"; fi
}

is_etcd() { [ "$SYSTEM" = etcd ]; }

# supports_flag FLAG COMMAND…: false if the real etcd is older than this flag.
supports_flag() {
    ! is_etcd || [[ $("${@:2}" --help 2>&1) == *"$1"* ]]
}

## Machines

# start MACHINE COMMAND…
start() {
    echo "=== ${*:2}" >>"machine$1.log"
    "${@:2}" >>"machine$1.log" 2>&1 <&9 &
    PROCESS[$1]=$!
    ENDPOINT[$1]=$CLIENT_SCHEME://${CLIENT[$1]}
}

# stop MACHINE…, crash MACHINE…
stop() { signal_and_wait TERM "$@"; }
crash() { signal_and_wait KILL "$@"; }

signal_and_wait() {
    local machine
    for machine in "${@:2}"; do
        kill "-$1" "${PROCESS[machine]}" || fail "machine $machine was not running"
    done
    for machine in "${@:2}"; do wait_exit "$machine"; done 2>/dev/null
}

is_running() { kill -0 "${PROCESS[$1]}" 2>/dev/null; }
has_ended() { ! is_running "$1"; }

# wait_exit MACHINE: waits until its process has ended, and sets EXIT_CODE.
wait_exit() {
    POLL_SECONDS=0.05 eventually has_ended "$1"
    EXIT_CODE=0
    wait "${PROCESS[$1]}" || EXIT_CODE=$?
    unset "PROCESS[$1]"
}

# expect_start_error MACHINE TEXT: its process ends with an error, and this text is in the log of
# its last start.
expect_start_error() {
    wait_exit "$1"
    [ "$EXIT_CODE" != 0 ] || fail "machine $1 exited with 0"
    [[ $(tac "machine$1.log" | sed -n '1,/^=== /{/^=== /!p}') == *"$2"* ]] || fail "machine $1 did not say: $2"
}

# initial_cluster MACHINE…: a value for --initial-cluster.
initial_cluster() {
    local machine list=''
    for machine; do list+=,m$machine=$PEER_SCHEME://${PEER[machine]}; done
    echo "${list#,}"
}

# start_member MACHINE FLAG…: starts the member mMACHINE at the addresses of the machine. Later
# flags replace earlier ones.
start_member() {
    local client=$CLIENT_SCHEME://${CLIENT[$1]} peer=$PEER_SCHEME://${PEER[$1]}
    start "$1" etcd --name "m$1" --data-dir "m$1.etcd" --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" "${TLS_FLAGS[@]}" "${@:2}"
}

# Starts a new cluster on the machines 1 to 3, and writes a=1.
bootstrap_three_members() {
    local machine
    for machine in 1 2 3; do start_member $machine --initial-cluster "$(initial_cluster 1 2 3)"; done
    wait_serving 1 2 3
    etcdctl_on 1 put a 1
}

# use_new_certificates DIR: a CA, and a certificate for servers and clients on this machine. etcdctl
# and `start_member` use them from now on.
use_new_certificates() {
    "$QUORATE" certs "$1.all" --host localhost,127.0.0.1 >/dev/null
    mkdir "$1"
    cp "$1.all/peer-ca.pem" "$1/ca.crt"
    cp "$1.all/peer.pem" "$1/node.crt"
    cp "$1.all/peer-key.pem" "$1/node.key"
    export ETCDCTL_CACERT=$PWD/$1/ca.crt ETCDCTL_CERT=$PWD/$1/node.crt ETCDCTL_KEY=$PWD/$1/node.key
    TLS_FLAGS=(--{,peer-}"cert-file=$1/node.crt" --{,peer-}"key-file=$1/node.key" --{,peer-}"trusted-ca-file=$1/ca.crt"
        --{,peer-}client-cert-auth)
}

## Clients

# etcdctl_on MACHINE ARGUMENT…: runs etcdctl against one machine.
etcdctl_on() { etcdctl --endpoints "${ENDPOINT[$1]}" "${@:2}"; }

with_short_timeout() { ETCDCTL_DIAL_TIMEOUT=$ANSWERS_WITHIN ETCDCTL_COMMAND_TIMEOUT=$ANSWERS_WITHIN "$@"; }

# id_of MACHINE TEXT: the ID of the member whose line in the list of this machine contains TEXT.
id_of() { etcdctl_on "$1" member list | grep -F -- "$2" | cut -d, -f1; }

# The machine of the leader.
leader() {
    local machine
    for machine in "${!PROCESS[@]}"; do
        if [ "$(etcdctl_on "$machine" endpoint status | cut -d, -f5)" = ' true' ]; then
            echo "$machine"
            return
        fi
    done
    fail "no leader"
}

# make_leader MACHINE: makes it the leader. `move-leader` of etcdctl 3.5.1 fails if any variable
# sets a flag.
make_leader() {
    local id from
    id=$(id_of "$1" "${CLIENT[$1]}") from=$(leader)
    env -u ETCDCTL_DIAL_TIMEOUT -u ETCDCTL_COMMAND_TIMEOUT etcdctl --endpoints "${ENDPOINT[from]}" \
        --{dial,command}-timeout="${WITHIN_SECONDS}s" move-leader "$id"
}

# http URL [FLAG…]: the body of a successful response.
http() {
    local tls=()
    [[ $1 != https:* ]] || tls=(--cacert "$ETCDCTL_CACERT" --cert "$ETCDCTL_CERT" --key "$ETCDCTL_KEY")
    curl --silent --show-error --fail --noproxy '*' --max-time "$WITHIN_SECONDS" "${tls[@]}" "$@"
}

## Expectations

eventually() {
    local deadline=$((SECONDS + WITHIN_SECONDS))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || fail "not within $WITHIN_SECONDS s: $*"
        sleep "$POLL_SECONDS"
    done
}

# expect_output TEXT COMMAND…: the command succeeds, and its output contains TEXT.
expect_output() {
    local said
    said=$("${@:2}" 2>&1) || fail "${*:2}: $said"
    [[ $said == *"$1"* ]] || fail "${*:2}: expected \"$1\" in: $said"
}

# fails_with PATTERN COMMAND…
fails_with() {
    local said
    ! said=$("${@:2}" 2>&1) || fail "${*:2}: succeeded: $said"
    [[ $said =~ $1 ]] || fail "${*:2}: expected \"$1\" in: $said"
}

# retry_on_error PATTERN COMMAND…: repeats a command while it fails with this error, as the tools
# do. Any other error is a failure.
retry_on_error() {
    local deadline=$((SECONDS + WITHIN_SECONDS))
    until "${@:2}" 2>error; do
        [[ $(<error) =~ $1 && $SECONDS -lt $deadline ]] || fail "${*:2}: $(<error)"
        sleep 1
    done
}

# change_member MACHINE add|remove|promote ARGUMENT…: etcd refuses these until its members have been
# connected for five seconds. The removal of a leader includes an election.
change_member() { retry_on_error 'unhealthy cluster|in sync with leader|no leader' etcdctl_on "$1" member "${@:2}"; }

is_listening() { (: <>"/dev/tcp/127.0.0.1/${ENDPOINT[$1]##*:}") 2>/dev/null; }

# Deleting nothing is a write that leaves keys and revision as they are.
accepts_writes() { is_listening "$1" && with_short_timeout etcdctl_on "$1" del nothing >/dev/null 2>&1; }

is_serving() {
    is_running "$1" || fail "machine $1 has exited"
    accepts_writes "$1"
}

# wait_serving MACHINE…: waits until these accept writes.
wait_serving() {
    local machine
    for machine; do eventually is_serving "$machine"; done
}

keys_of() { with_short_timeout etcdctl_on "$1" get "" --prefix 2>/dev/null | awk '{ printf "%s%s", (NR % 2 ? " " : "="), $0 }'; }

# members_of MACHINE: name, peer URLs, client URLs and role of each member.
members_of() {
    with_short_timeout etcdctl_on "$1" member list 2>/dev/null |
        awk -F', ' '{ print ($3 ? $3 : "unstarted"), $4 ($5 ? " " $5 : "") ($6 == "true" ? " learner" : "") }' |
        sed "$address_names" | LC_ALL=C sort
}

# What clients see. Machines with the same members and keys are listed together.
print_state() {
    local machine keys members view views=()
    local -A machines=()
    for machine in "${!PROCESS[@]}"; do
        if ! is_running "$machine"; then
            view='exited'
        elif accepts_writes "$machine" && keys=$(keys_of "$machine") && members=$(members_of "$machine"); then
            view="serving$keys"$'\n'$members
        else
            view='not serving'
        fi
        [ -v "machines[$view]" ] || views+=("$view")
        machines[$view]+=" $machine"
    done
    for view in "${views[@]}"; do echo "${machines[$view]# }: $view"; done
}

# expect_state: waits until `print_state` prints the text on standard input.
expect_state() {
    local expected found deadline=$((SECONDS + WITHIN_SECONDS))
    expected=$(sed 's/^ *//')
    until found=$(print_state) && [ "$found" = "$expected" ]; do
        [ $SECONDS -lt $deadline ] || fail "expected"$'\n'"$expected"$'\n'"but found"$'\n'"$found"
        sleep "$POLL_SECONDS"
    done
}

# expect_three_members KEYS: the usual state, a cluster of m1, m2 and m3 with these keys.
expect_three_members() {
    expect_state <<END
1 2 3: serving $1
m1 $PEER_SCHEME://peer1 $CLIENT_SCHEME://client1
m2 $PEER_SCHEME://peer2 $CLIENT_SCHEME://client2
m3 $PEER_SCHEME://peer3 $CLIENT_SCHEME://client3
END
}
