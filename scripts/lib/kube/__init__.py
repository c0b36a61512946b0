"""The parts of scripts/kubernetes."""
