#!/bin/sh
# Runs before a node. If its volume is empty, this waits until there is a cluster to join, or until the job of bootstrap.sh lets
# it create one. A new cluster starts from $SNAPSHOT, if there is one. With $TO, that is an archive.
set -euf
trap 'exit 1' TERM

if [ -d "$DATA/data/member" ]; then
    echo "This volume has the data of an etcd, and a node would start empty beside it. Save a snapshot of that etcd," \
        "and install the chart under another name with startFromSnapshot." >&2
    exit 1
fi
[ -z "$(find "$DATA" -maxdepth 1 -name 'node-*')" ] || exit 0

cluster_exists() {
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
# A restore names its members, and all of them restore.
may_found() {
    if [ -n "${SNAPSHOT:-}" ]; then
        case ",$MEMBERS" in *",$POD="*) ;; *) return 1 ;; esac
    elif [ "$number" -ge "$FOUNDERS" ]; then
        return 1
    elif [ -n "${IS_EPHEMERAL:-}" ]; then
        # Without persistence, the data is not meant to outlast the pods.
        return 0
    fi
    getent hosts "$BOOTSTRAP_HOST" >/dev/null
}

has_explained=
while true; do
    if cluster_exists; then
        echo "The cluster already exists, so this node joins it${SNAPSHOT:+ and does not restore $SNAPSHOT}."
        exit 0
    fi
    if may_found; then break; fi

    [ -n "$has_explained" ] || echo "This volume is empty, and no member of a cluster responds. Waiting for one, or for the job" \
        "that lets a new release create its cluster. If all volumes are lost, uninstall the release and install it again:" \
        "with startFromSnapshot or startFromArchive to restore the data, or without them to begin empty."
    has_explained=true
    sleep 2
done

if [ -z "${SNAPSHOT:-}" ]; then
    rm -rf "$DATA/restoring"
    mkdir -m 700 "$DATA/restoring"
    echo "$FOUNDERS" >"$DATA/restoring/bootstrap-expect"
    mv "$DATA/restoring" "$DATA/node-1"
    sync "$DATA/node-1/bootstrap-expect" "$DATA"
    exit 0
fi
# Renamed at the end, so that an interrupted restore is repeated.
rm -rf "$DATA/restoring"
quorate snapshot restore "$SNAPSHOT" --data-dir "$DATA/restoring" --name "$POD" ${TO:+--to "$TO"} ${COMPACT:+--mark-compacted} \
    ${TIMELINE:+--timeline "$TIMELINE"} --initial-advertise-peer-urls "$PEER_URL" --initial-cluster "$MEMBERS"
mv "$DATA/restoring" "$DATA/node-1"
sync "$DATA"
