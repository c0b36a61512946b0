"""The parts of scripts/chaos/power-cut."""
