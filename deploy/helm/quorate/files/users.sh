#!/bin/sh
# Runs beside each node, creates the users, and enables authentication. The pod is not ready before $READY exists, so the
# service leads no client to an open store. All nodes run this at once, so every step can be repeated.
set -u
trap 'exit 0' TERM
export ETCDCTL_DIAL_TIMEOUT=10s ETCDCTL_COMMAND_TIMEOUT=20s

as_root() { ETCDCTL_USER=root ETCDCTL_PASSWORD=$(cat "$PASSWORDS/root") quorate "$@"; }

# user NAME [ACCESS PREFIX]…: creates a user with a role of the same name. One that exists keeps its password. The role is
# granted last, so a user that has it is complete, and is left alone.
user() {
    name=$1
    shift
    if found=$(as_root user get "$name" 2>/dev/null); then
        if echo "$found" | grep '^Roles:' | tr ' ' '\n' | grep -qx "$name"; then return 0; fi
    else
        as_root user add "$name" --interactive=false <"$PASSWORDS/$name" || return
    fi
    as_root role get "$name" >/dev/null 2>&1 || as_root role add "$name" || return
    while [ $# -gt 0 ]; do
        as_root role grant-permission "$name" "$1" "$2" --prefix || return
        shift 2
    done
    as_root user grant-role "$name" "$name"
}

set_up() {
    user root || return
    [ ! -e "$PASSWORDS/balancer" ] || user balancer read services/webapp/ || return
    [ ! -e "$PASSWORDS/webapp" ] || user webapp readwrite names/ readwrite services/webapp/ || return
    as_root auth status | grep -q 'Status: true' || as_root auth enable
}

# Somebody has changed root's password, or it came with a backup. That must not keep the nodes from serving.
is_locked_out() { as_root auth status 2>&1 | grep -q 'authentication failed'; }

until set_up; do
    if is_locked_out; then
        echo "Authentication is enabled, but the secret does not have root's password: no users were created." >&2
        break
    fi
    sleep 2
done
touch "$READY"
echo "Authentication is enabled."
sleep infinity &
wait
