#!/usr/bin/env bash
# Runs the manual's recovery procedures on the servers of docs/start/three-servers.md, with
# authentication enabled:
#
#     recovery.sh FIRST-OF-FOUR-PORTS certificates|passwords PROCEDURE…
#
# Run it in an empty directory, with quorate in PATH. Each procedure is a function below that leaves
# three healthy voters.
# shellcheck disable=SC2317 # The arguments name the functions.
set -Eeuo pipefail

# shellcheck source=tests/system/operating/servers.sh
source "$(dirname "$0")/servers.sh"
overrides=(QUORATE_BCRYPT_COST=4 QUORATE_ELECTION_TIMEOUT=2000)
login=$2
manual=$repository/docs/operating
data=/var/lib/private/quorate

# find_block FILE TEXT: the first block of commands that contains the text.
find_block() { code_blocks sh <"$1" | grep -zF -- "$2" | sed -zn 1p | tr -d '\0'; }

# find_inline_command FILE START: the first command in backquotes that begins like this.
find_inline_command() { grep -o "\`$2[^\`]*\`" "$1" | sed -n 1p | tr -d '`'; }

# run_block 'NUMBER…' FILE TEXT: runs a block on these servers, or on your machine if there are
# none.
run_block() {
    local commands
    commands=$(find_block "$2" "$3")
    if [ -n "$1" ]; then on_servers "$1" "$commands"; else on_your_machine "$commands"; fi
}

# until_shows TEXT COMMAND…: repeats a command until it prints the text, and leaves its output in
# the file `shown`.
until_shows() {
    local deadline=$((SECONDS + 120))
    until { "${@:2}" &>"$top/shown" || true; } && grep -qF -- "$1" "$top/shown"; do
        if [ $SECONDS -gt $deadline ]; then
            echo "${*:2} does not show '$1':" | cat - "$top/shown" >&2
            return 1
        fi
        sleep 0.5
    done
}

url() { echo "https://127.0.0.$1:$port"; }
stop() { on_servers "$1" 'systemctl stop quorate-node'; }
start() { on_servers "$1" 'systemctl start quorate-node'; }
replace_disk() { run_block "$1" "$manual/disks.md" 'unless the disk is new'; }
key_has_value() { [ "$(quorate get "$1" --print-value-only)" = "$2" ]; }

# Slow disks on a busy machine are warnings, so this does not use --check.
health() { quorate status -w simple 2>&1 | cut -d, -f2,3 | sed 's/impaired/healthy/' | sort | tr -d '\n' | sed 's/.*/[& ]/'; }

learners() { echo "[$(quorate member list -w simple | sed 's/.* //' | xargs)]"; }

until_healthy() {
    # Polling the status would make the members probe their links, which starves unoptimized builds
    # with TLS.
    until_shows '[false false false]' learners
    until_shows 'all respond' eval 'quorate endpoint health && echo all respond'
    until_shows '[ leader, healthy voter, healthy voter, healthy ]' health
    key_has_value greeting hello
}

set_up() {
    run_block '' "$page" 'quorate certs'
    run_block '1 2 3' "$page" useradd
    run_block '1 2 3' "$page" 'systemctl enable'
    run_block 1 "$page" bootstrap-expect
    run_block '' "$page" 'export ETCDCTL_ENDPOINTS'

    if [ "$login" = certificates ]; then
        run_block '' "$manual/authentication.md" --no-password
        return
    fi
    run_block '' "$manual/authentication.md" root:PASSWORD
    quorate auth enable
    # This certificate names no user, so only the password grants anything.
    export ETCDCTL_USER=root:PASSWORD ETCDCTL_CERT=$top/certs/client.pem ETCDCTL_KEY=$top/certs/client-key.pem
}

# import_old_writes NUMBER FIRST: copies the writes in that server's old directory into the cluster.
import_old_writes() {
    local command
    command=$(find_inline_command "$manual/disks.md" 'quorate salvage' | sed "s#OLD_DIR#$data.old#; s/FIRST/$2/")
    on_servers "$1" "$command"

    command=$(find_inline_command "$manual/disks.md" 'quorate import')
    on_servers "$1" "$command --yes; rm fork.json"
}

start_recovered() {
    run_block 1 "$manual/recovery.md" 'mv -T'
    until_shows '1 voter' quorate status --endpoints "$(url 1)"
}

restore_servers() {
    run_block '1 2 3' "$manual/backups.md" 'systemctl stop'
    restore_stopped_servers
}

restore_stopped_servers() {
    local number command
    for number in 1 2 3; do
        cp backup.db "127.0.0.$number/home"
        command=$(find_block "$manual/backups.md" '--name n1' | sed "/--name n1/ { s/n1/n$number/; s/0\.1:/0.$number:/; }")
        on_servers "$number" "$command"
    done
    start '1 2 3'
}

# Leaves all nodes stopped, and the key only on n1.
roll_back_majority() {
    stop '1 2 3'
    on_servers '2 3' "cp -a $data $data.snapshot"
    start '1 2 3'
    until_healthy
    quorate put "$1" n1 --endpoints "$(url 1)"
    stop '1 2 3'
    on_servers '2 3' "rm -r $data; mv $data.snapshot $data"
}

# Leaves a key with this prefix on each side, and the status of n1 in the file `forked`.
fork_history() {
    roll_back_majority "$1/minority"
    start '2 3'
    quorate put "$1/majority" n2 --endpoints "$(url 2)"
    start 1
    until_shows '2 of 3 voters agree' quorate status --endpoints "$(url 1)"
    tee forked <shown
}

first_after_fork() { find_inline_command forked 'quorate salvage' | sed -E 's/.*--keys-since ([0-9]+).*/\1/'; }

# The procedures.

restore_drill() { run_block '' "$page" '--data-dir drill'; }

lost_disk() { replace_disk 3; }

lost_quorum() {
    stop 1
    until_shows OK quorate put late yes
    stop '2 3'
    start 1
    until_shows '[no-leader]' quorate status

    stop 1
    run_block 1 "$manual/recovery.md" 'quorate recover'
    on_servers 1 "$(find_block "$manual/recovery.md" --into) --yes"
    start_recovered

    start 2
    until_shows "$(find_inline_command "$manual/recovery.md" 'this member')" cat 127.0.0.2/journal
    replace_disk '2 3'
    until_healthy

    import_old_writes 2 1
    key_has_value late yes
}

restore_backup() {
    quorate snapshot save backup.db
    restore_servers
}

# A restore with a misspelt flag writes nothing, so the nodes start without data.
mistyped_restore() {
    local number
    quorate snapshot save backup.db
    run_block '1 2 3' "$manual/backups.md" 'systemctl stop'
    start '1 2 3'
    for number in 1 2 3; do
        until_shows 'restore a backup' quorate status --endpoints "$(url "$number")"
    done

    stop '1 2 3'
    on_servers '1 2 3' "$(find_inline_command "$manual/backups.md" 'sudo mv -T')"
    restore_stopped_servers
}

salvage_and_restore() {
    stop '1 2 3'
    on_servers 1 "$(find_block "$manual/recovery.md" 'quorate salvage' | sed 's#/mnt/spare/##')"
    mv 127.0.0.1/home/salvaged.db backup.db
    restore_servers
}

disk_snapshots() {
    roll_back_majority newest
    start 1
    until_shows 'no leader' quorate endpoint status --endpoints "$(url 1)"
    grep -E "^$(url 1), [0-9a-f]+, " shown
    start '2 3'
    until_healthy
    key_has_value newest n1
}

fork_keeping_majority() {
    fork_history first
    replace_disk 1
    until_healthy
    import_old_writes 1 "$(first_after_fork)"
    key_has_value first/minority n1
}

fork_keeping_minority() {
    fork_history second
    stop '1 2 3'
    on_servers 1 "$(find_inline_command forked 'quorate recover' | sed "s#DATA_DIR#$data#; s#NEW_DIR#$data.new#") --yes"
    start_recovered
    replace_disk '2 3'
    until_healthy
    import_old_writes 2 "$(first_after_fork)"
    key_has_value second/majority n2
}

# The commands of a runbook must get past TLS and the login.
readiness_checks() {
    until_shows '[+]leader' eval "$(find_inline_command "$manual/runbooks.md" "quorate health '" | sed "s#URL#$(url 1)#")"
}

# A node with --join takes the place that `member add` has reserved, without the printed settings.
added_member() {
    stop 3
    run_block '' "$manual/members.md" 'member remove'
    until_shows ETCD_NAME quorate member add n3 --peer-urls "https://127.0.0.3:$((port + 1))"
    replace_disk 3
}

changed_address() {
    local address=https://127.0.0.3:$((port + 3)) file=/etc/quorate/node.env
    on_servers 3 "cp $file former.env; echo QUORATE_LISTEN_PEER_URLS=$address >>$file; systemctl restart quorate-node"
    until_shows "$address" quorate member list
    until_healthy

    on_servers 3 "mv former.env $file; systemctl restart quorate-node"
    until_shows "https://127.0.0.3:$((port + 1))" quorate member list
}

# This one must come last, because it replaces n3 with n4.
dead_machine() {
    stop 3
    run_block '' "$manual/members.md" '--host 10.0.0.4'
    run_block 4 "$page" useradd
    code_blocks ini <"$manual/members.md" | tr -d '\0' | localize >>127.0.0.4/etc/quorate/node.env
    start 4
    until_shows n4 quorate member list
    run_block '' "$manual/members.md" 'member remove'
    export ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS/127.0.0.3/127.0.0.4}
}

set_up
for procedure in "${@:3}"; do
    echo "== $procedure, after $SECONDS s"
    "$procedure"
    until_healthy
    rm -rf ./*"$data.old"
done
