#!/bin/bash
# Watches that are open while authentication is enabled, a password is set, and a role is revoked.
# shellcheck source=/dev/null
. ./lib.sh

admin() {
    etcdctl --user=root:secret --dial-timeout=20s --command-timeout=20s "$@" >"$WORK/admin" 2>&1 ||
        cat "$WORK/admin"
}

# start_watch NAME PROGRAM FLAG…: returns when the watch has printed the first value.
start_watch() {
    follow "$1" timeout 60 "$2" watch key --rev=1 --endpoints="$endpoint" --dial-timeout=20s \
        "${@:3}" >/dev/null
    until_printed value-1 cat "$WORK/$1"
}

# report NAME: waits until a watch ends, and prints its values and the reason.
report() {
    wait "$(cat "$WORK/$1.pid")"
    [ $? != 124 ] || echo "$1 has not ended"
    grep -v '^{"level"' "$WORK/$1" | grep -oE 'value-[0-9]|user name is empty' | xargs echo "$1:"
}

admin user add root:secret
admin user grant-role root root
admin user add app:secret
admin role add app
admin role grant-permission app read key
admin user grant-role app app
admin put key value-1

# etcdctl rejects a flag whose variable is also set.
endpoint=$ETCDCTL_ENDPOINTS
unset ETCDCTL_ENDPOINTS
start_watch etcdctl etcdctl --user=app:secret
start_watch quorate "$QUORATE" --user=app:secret
start_watch anonymous-etcdctl etcdctl
start_watch anonymous-quorate "$QUORATE"
export ETCDCTL_ENDPOINTS=$endpoint

# The watches must resume although the revision after their last event is compacted.
admin put other 1
admin put other 2
admin compaction 4
admin auth enable
admin put key value-2
until_printed value-2 cat "$WORK/etcdctl"
until_printed value-2 cat "$WORK/quorate"

# This ends the streams too. The password stays the same, so the clients log in again.
admin user passwd app --interactive=false <<<secret
admin put key value-3
until_printed value-3 cat "$WORK/etcdctl"
until_printed value-3 cat "$WORK/quorate"

admin user revoke-role app app
admin put key value-4
for name in etcdctl quorate anonymous-etcdctl anonymous-quorate; do
    report "$name"
done
