#!/bin/sh
# Starts a node. It takes its new cluster from a restored directory only if that is its --data-dir, so the first start
# names the directory. The node deletes this file once it has loaded the backup.
if [ -e "$QUORATE_DATA_DIR/node-1/restore.quorate" ]; then
    export QUORATE_DATA_DIR="$QUORATE_DATA_DIR/node-1" QUORATE_SHARED_DATA_DIR=false
fi
exec quorate node
