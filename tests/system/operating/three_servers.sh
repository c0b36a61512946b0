#!/usr/bin/env bash
# Follows docs/start/three-servers.md in an empty directory: three_servers.sh FIRST-OF-FOUR-PORTS, with quorate in PATH.
#
# A server is a loopback address, and a directory that stands for its root. The page's blocks run as they are written, apart from
# addresses, ports and absolute paths. The functions below take the place of SSH, sudo and systemd.
# shellcheck disable=SC2317 # The page calls the functions.
set -Eeuo pipefail

repository=$(realpath "$(dirname "$0")/../../..")
page=$repository/docs/start/three-servers.md
port=$1 top=$PWD
unset "${!ETCD@}" "${!QUORATE_@}"
export ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s

finish() {
    local code=$? nodes
    mapfile -t nodes < <(jobs -p)
    [ ${#nodes[@]} = 0 ] || kill -KILL "${nodes[@]}" 2>/dev/null || true
    wait 2>/dev/null
    [ $code = 0 ] || tail -n 12 "$top"/*/journal
}
trap finish EXIT
trap 'echo "failed: $BASH_COMMAND" >&2' ERR

# Moves addresses and ports to this machine, and absolute paths below $root.
localized() {
    sed -E "s/10\.0\.0\./127.0.0./g; s/:12379/:$((port + 2))/g; s/:12380/:$((port + 3))/g; s/:2379\b/:$port/g; s/:2380\b/:$((port + 1))/g
        s#/(etc|usr/share|var/lib)/quorate#$root&#g"
}

# blocks LANGUAGE: the page's code blocks, each followed by a zero byte.
blocks() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/p" "$page" | sed "/^\`\`\`$1\$/d" | sed 's/^```$/\x0/' | sed -z 's/^\n//'; }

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
    done < <(blocks ini | tr -d '\0' | localized)
}

systemctl() {
    [ "$*" = 'enable --now --no-block quorate-node' ]
    mkdir -p "$root"/var/lib/quorate{,-backups}
    local settings
    mapfile -t settings < <(grep '^[A-Z]' "$root/etc/quorate/node.env")
    # The first backup comes sooner, and a busy machine causes no election.
    settings+=(QUORATE_BACKUP_INTERVAL=8s QUORATE_ELECTION_TIMEOUT=5000)
    env "${settings[@]}" QUORATE_DATA_DIR="$root/var/lib/quorate" quorate node &>"$root/journal" &
}

on_your_machine() {
    root=$top
    cd "$top"
    eval "$(localized <<<"$1")"
}

on_each_server() {
    for server in 1 2 3; do
        root=$top/127.0.0.$server
        cd "$root/home"
        eval "$(localized <<<"$1")"
    done
}

# Step 1: what the package installs.
for server in 1 2 3; do
    root=$top/127.0.0.$server
    mkdir -p "$root"/{home,usr/share/quorate}
    localized <"$repository/deploy/systemd/node.env" >"$root/usr/share/quorate/node.env"
done

mapfile -d '' -t steps < <(blocks sh)
for step in "${steps[@]}"; do
    case $step in
        '' | 'sudo apt install '*) ;;
        '# On your machine'*) on_your_machine "$step" ;;
        '# On each server, after step 2'*) on_your_machine "${steps[1]}"; on_each_server "$step" ;;
        '# On each server'*) on_each_server "$step" ;;
        *) echo "this block does not say where it runs: $step" >&2; exit 1 ;;
    esac
done

cd "$top"
echo 'waiting for a scheduled backup'
until backups=$(compgen -G '*/var/lib/quorate-backups/*.db'); do sleep 0.2; done
quorate snapshot status "${backups##*$'\n'}"

echo 'waiting for the renewed certificate'
served() {
    openssl s_client -connect "127.0.0.$server:$port" -cert "$ETCDCTL_CERT" -key "$ETCDCTL_KEY" </dev/null 2>/dev/null | openssl x509
}
for server in 1 2 3; do
    until [ "$(served)" = "$(openssl x509 -in certs/server.pem)" ]; do sleep 0.2; done
done

echo 'opening the console'
openssl pkcs12 -in certs/user-root.p12 -passin file:certs/user-root.password -nodes -out browser.pem
curl -sSf -o /dev/null --cacert certs/client-ca.pem --cert browser.pem "https://127.0.0.1:$port/console/"
if curl -s --cacert certs/client-ca.pem "https://127.0.0.1:$port/console/"; then
    echo 'a client without a certificate was served' >&2
    exit 1
fi
if grep -h ' WARN .*\(QUORATE_\|without a certificate\)' ./*/journal; then exit 1; fi
