"""The parts of scripts/chaos/failover, whose test scenarios are called drills."""

from . import promotions, restores  # noqa: F401 - importing them registers their drills
