# etcdctl's benchmarks, in their smallest size. The results depend on the machine, so only their presence is checked.
. ./lib.sh

# figures PATTERN: prints the names of the results, without their values.
figures() {
    grep -oE "$1"
}

# The defragmentation can take longer than the default timeout on a busy machine.
run etcdctl --command-timeout=2m check datascale --load=s --auto-compact --auto-defrag | figures '^Start .*|Approximate system memory used'
# This takes a minute: QUORATE_CHECK_PERF=1 cargo test --workspace --test system check
if [ -n "${QUORATE_CHECK_PERF:-}" ]; then
    run etcdctl check perf --load=s --auto-compact --auto-defrag | figures 'Throughput|Slowest request|Stddev|Compacted|Defragmented'
fi
run etcdctl get /etcdctl-check --prefix --keys-only
run etcdctl check perf --load=none
run etcdctl check datascale --load=none
run etcdctl check
