"""The parts of scripts/chart-trial, which tests the Helm chart on a local Kubernetes cluster."""
