"""Partial faults on real processes, for scripts/chaos/outages."""
