"""Tests of the runbooks, called drills: see scripts/chaos/runbooks."""
