"""Takes the place of a kubelet, which needs a privileged container: runs the pods of one Kubernetes
node in ordinary containers of Docker.

It does what the chart's pods ask for, and fails on other kinds of volumes, variables, probes and
hooks.
"""
