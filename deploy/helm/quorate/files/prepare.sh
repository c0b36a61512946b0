#!/bin/sh
# Runs before a node. Checks its volume, and restores $SNAPSHOT, if there is one, for a new cluster.
set -eu

if [ -d "$DATA/data/member" ]; then
    echo "This volume has the data of an etcd, and a node would start empty beside it. Save a snapshot of that etcd," \
        "and install the chart under another name with startFromSnapshot." >&2
    exit 1
fi
[ -n "${SNAPSHOT:-}" ] || exit 0

for directory in "$DATA"/node-*; do
    [ ! -d "$directory" ] || exit 0
done
for url in $PROBE_URLS; do
    if quorate health "$url" >/dev/null 2>&1; then
        echo "The cluster already runs, so this node joins it and does not restore $SNAPSHOT."
        exit 0
    fi
done
# Renamed at the end, so that an interrupted restore is repeated.
rm -rf "$DATA/restoring"
quorate snapshot restore "$SNAPSHOT" --data-dir "$DATA/restoring" --name "$POD" \
    --initial-advertise-peer-urls "$PEER_URL" --initial-cluster "$MEMBERS"
mv "$DATA/restoring" "$DATA/node-1"
sync "$DATA"
