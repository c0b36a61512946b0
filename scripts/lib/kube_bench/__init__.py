"""The parts of scripts/bench-kube."""
