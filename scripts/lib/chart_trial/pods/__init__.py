"""A substitute for the kubelet, which would need a privileged container. It runs the pods of one
Kubernetes node in ordinary Docker containers.

It supports only the features that the chart's pods use, and fails on other kinds of volumes,
variables, probes and hooks.
"""
