#!/bin/sh
# Saves a backup from one of $NODES in $BACKUPS. Only then deletes all but the latest $KEEP of those that it has saved there.
# If the cluster has lost data, the last backup of that data stays.
set -eu
export ETCDCTL_DIAL_TIMEOUT=10s ETCDCTL_COMMAND_TIMEOUT=20s

cd "$BACKUPS"
ETCDCTL_ENDPOINTS="$NODES" quorate snapshot save "$PREFIX-$(date -u +%Y%m%dT%H%M%SZ).db"
quorate snapshot prune --keep "$KEEP" "$PREFIX"-????????T??????Z.db
