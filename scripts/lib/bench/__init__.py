"""The drivers of scripts/bench-*, and what they share with kube_bench.

`quorate bench` generates the load.
"""
