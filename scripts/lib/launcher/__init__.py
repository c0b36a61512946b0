"""Runs clusters of Quorate or etcd, for the benchmarks and for scripts/kubernetes."""
