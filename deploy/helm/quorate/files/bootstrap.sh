#!/bin/sh
# Runs until a node belongs to a cluster. Only in that time does the service NAME-bootstrap have an address, which lets nodes
# with empty volumes create or restore the cluster. Kubernetes never runs a completed job again.
set -euf
trap 'exit 1' TERM

echo "Nodes with empty volumes may create the cluster until this job ends."
while true; do
    for url in $PROBE_URLS; do
        if quorate health "$url" >/dev/null 2>&1; then
            echo "The cluster exists."
            exit 0
        fi
    done
    sleep 1
done
