#!/bin/sh
# Runs before a node. If its volume is empty, this keeps it from founding a second cluster, and restores $SNAPSHOT, if there
# is one, for a new cluster. With $TO and $BUMP, that is an archive.
set -euf

if [ -d "$DATA/data/member" ]; then
    echo "This volume has the data of an etcd, and a node would start empty beside it. Save a snapshot of that etcd," \
        "and install the chart under another name with startFromSnapshot." >&2
    exit 1
fi
[ -z "$(find "$DATA" -maxdepth 1 -name 'node-*')" ] || exit 0

cluster_runs() {
    for url in $PROBE_URLS; do
        if quorate health "$url" >/dev/null 2>&1; then return 0; fi
    done
    return 1
}

# The first $FOUNDERS pods found a cluster if all their volumes are empty, and they see none. So they must be a majority of all pods.
number=${POD##*-}
if [ "$number" -ge $((2 * FOUNDERS - 1)) ]; then
    echo "$POD may not join: the release was installed with $FOUNDERS node(s), which would bootstrap a second cluster if they lost" \
        "their volumes. Raise replicaCount with Helm, instead of scaling with kubectl." \
        "After kubectl, Helm 4 needs --force-conflicts to change the number." >&2
    exit 1
fi
# A restore names its members, and only those restore.
case ",${MEMBERS:-}" in *",$POD="*) ;; *) SNAPSHOT= ;; esac
if [ -z "$SNAPSHOT" ]; then
    until [ "$number" -lt "$FOUNDERS" ] || cluster_runs; do
        echo "Waiting for a node to be ready, because only the first $FOUNDERS may bootstrap the cluster."
        sleep 2
    done
    exit 0
fi
if cluster_runs; then
    echo "The cluster already runs, so this node joins it and does not restore $SNAPSHOT."
    exit 0
fi
# Renamed at the end, so that an interrupted restore is repeated.
rm -rf "$DATA/restoring"
quorate snapshot restore "$SNAPSHOT" --data-dir "$DATA/restoring" --name "$POD" ${TO:+--to "$TO" --bump-revision "$BUMP"} \
    ${TIMELINE:+--timeline "$TIMELINE"} --initial-advertise-peer-urls "$PEER_URL" --initial-cluster "$MEMBERS"
mv "$DATA/restoring" "$DATA/node-1"
sync "$DATA"
