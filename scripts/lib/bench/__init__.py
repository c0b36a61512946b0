"""The code of scripts/bench-*, and what it shares with kube_bench.

`quorate bench` generates the load.
"""
