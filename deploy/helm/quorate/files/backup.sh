#!/bin/sh
# Saves a backup from one of $NODES in $BACKUPS. Only then deletes all but the latest $KEEP of those that it has saved there.
# If the cluster has lost data, the last backup of that data stays.
set -eu
export ETCDCTL_DIAL_TIMEOUT=10s ETCDCTL_COMMAND_TIMEOUT=20s

# A node that is cut off would give an old state, so it must first be healthy.
save() {
    for node in $(echo "$NODES" | tr , ' '); do
        export ETCDCTL_ENDPOINTS="$node"
        if quorate endpoint health && quorate snapshot save "$1"; then return 0; fi
    done
    return 1
}

cd "$BACKUPS"
save "$PREFIX-$(date -u +%Y%m%dT%H%M%SZ).db"
quorate snapshot prune --keep "$KEEP" "$PREFIX"-????????T??????Z.db
