#!/bin/sh
# Starts a node. It takes its new cluster from a restored directory only if that is its --data-dir, so the first start
# names the directory. The node deletes this file once it has loaded the backup.
if [ -e "$QUORATE_DATA_DIR/node-1/restore.quorate" ]; then
    export QUORATE_DATA_DIR="$QUORATE_DATA_DIR/node-1" QUORATE_SHARED_DATA_DIR=false
elif [ -e "$QUORATE_DATA_DIR/node-1/bootstrap-expect" ]; then
    # Images before 0.1.6 do not read this file from prepare.sh themselves.
    QUORATE_BOOTSTRAP_EXPECT=$(cat "$QUORATE_DATA_DIR/node-1/bootstrap-expect")
    export QUORATE_BOOTSTRAP_EXPECT
fi
exec quorate node
