"""The parts of scripts/chart-trial."""
