# shellcheck shell=bash
# The servers of docs/start/three-servers.md, for scripts whose first argument is the first of four
# free ports.
#
# A server is a loopback address, and a directory that stands for its root. The manual's blocks run
# as they are written, apart from addresses, ports and absolute paths. The functions below take the
# place of SSH, sudo and systemd.
# shellcheck disable=SC2317 # The manual calls the functions.
set -Eeuo pipefail

repository=$(realpath "$(dirname "$0")/../../..")
page=$repository/docs/start/three-servers.md
port=$1 top=$PWD
pids=() overrides=()
unset "${!ETCD@}" "${!QUORATE_@}"
export ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s

clean_up() {
    local code=$? nodes
    mapfile -t nodes < <(jobs -p)
    [ ${#nodes[@]} = 0 ] || kill -KILL "${nodes[@]}" 2>/dev/null || true
    wait 2>/dev/null
    [ $code = 0 ] || tail -n 12 "$top"/*/journal
}
trap clean_up EXIT
trap 'echo "failed: $BASH_COMMAND" >&2' ERR

# Moves addresses and ports to this machine, and absolute paths below $root.
localize() {
    sed -E "s/10\.0\.0\./127.0.0./g; s/:12379/:$((port + 2))/g; s/:12380/:$((port + 3))/g; s/:2379\b/:$port/g; s/:2380\b/:$((port + 1))/g
        s#/(etc|usr/share|var/lib|var/lib/private)/quorate#$root&#g"
}

# code_blocks LANGUAGE: the code blocks in the input, each followed by a zero byte.
code_blocks() { sed 's/^ *//' | sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" | sed "/^\`\`\`$1\$/d" | sed 's/^```$/\x0/' | sed -z 's/^\n//'; }

ssh() { (cd "$top/$1/home" && "${@:2}"); }
scp() { local to=${*: -1}; cp "${@:1:$#-1}" "$top/${to%%:*}/home/${to#*:}"; }
sudo() { "$@"; }
useradd() { [ "${*: -1}" = "$(sed -n 's/^User=//p' "$repository/deploy/systemd/quorate-node.service")" ]; }
install() { if [ "$1" = -o ]; then shift 2; fi; command install "$@"; }

# Changes the lines that the page shows, which must be those of the sample.
sudoedit() {
    local line own
    while read -r line; do
        grep -qxF "$line" "$1"
        own=${line/=n1/=n$server}
        [[ $line == QUORATE_JOIN=* ]] || own=${own/127.0.0.1/127.0.0.$server}
        sed -i "s|^$line\$|$own|" "$1"
    done < <(code_blocks ini <"$page" | tr -d '\0' | localize)
}

systemctl() {
    case $* in
        'enable --now --no-block quorate-node' | 'start --no-block quorate-node' | 'start quorate-node') start_node ;;
        'stop quorate-node') stop_node ;;
        'restart quorate-node') stop_node; start_node ;;
        *) return 1 ;;
    esac
}

start_node() {
    mkdir -p "$root"/var/lib/{private/quorate,quorate-backups}
    local settings
    mapfile -t settings < <(grep '^[A-Z]' "$root/etc/quorate/node.env")
    env "${settings[@]}" "${overrides[@]}" QUORATE_DATA_DIR="$root/var/lib/private/quorate" quorate node &>>"$root/journal" &
    pids[server]=$!
}

# The node may have exited already.
stop_node() {
    [ -n "${pids[server]:-}" ] || return 0
    kill "${pids[server]}" 2>/dev/null || true
    wait "${pids[server]}" || true
    pids[server]=
}

on_your_machine() {
    root=$top
    cd "$top"
    eval "$(localize <<<"$1")"
}

# on_servers 'NUMBER…' COMMANDS
on_servers() {
    for server in $1; do
        root=$top/127.0.0.$server
        cd "$root/home"
        eval "$(localize <<<"$2")"
    done
    cd "$top"
}

on_each_server() { on_servers '1 2 3' "$1"; }

# Step 1: what the package installs.
for server in 1 2 3 4; do
    root=$top/127.0.0.$server
    mkdir -p "$root"/{home,usr/share/quorate}
    localize <"$repository/deploy/systemd/node.env" >"$root/usr/share/quorate/node.env"
done
