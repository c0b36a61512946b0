"""Drills for the runbooks: see scripts/chaos/runbooks."""
