#!/bin/sh
# Runs before `helm rollback` returns to the revision that has rendered it, which has $TARGET_SIZE nodes. The variables from the
# config map of members still describe the installed revision.
set -euf

refuse() {
    echo "Refusing to roll back: $1" >&2
    echo "Nothing has changed. Helm keeps this rollback as pending, which blocks upgrades until you run:" >&2
    echo "kubectl delete secret -n $NAMESPACE -l owner=helm,name=$RELEASE,status=pending-rollback" >&2
    exit 1
}

# Nodes that were scaled away stay members for a while, see _size.tpl.
size=$INSTALLED_SIZE
if [ $(($(date +%s) - ${SHRUNK_AT:-0})) -lt 900 ] && [ "$SHRUNK_FROM" -gt "$size" ]; then size=$SHRUNK_FROM; fi

# A rollback cannot record which nodes it has removed, so even small steps could add up to a majority. kubectl may have added pods.
if [ "$size" -gt "$TARGET_SIZE" ] || getent hosts "$FIRST_SURPLUS_HOST" >/dev/null; then
    refuse "that revision has only $TARGET_SIZE node(s), so it would remove members, which can lose the quorum. Scale to $TARGET_SIZE with helm upgrade, and roll back 15 minutes later."
fi

[ -n "${MAY_BOOTSTRAP:-}" ] || exit 0
for url in $PROBE_URLS; do
    if quorate health "$url" >/dev/null 2>&1; then exit 0; fi
done
refuse "no member responds, and that revision would create or restore a cluster on empty volumes. Pass its values to helm upgrade instead."
