"""The parts of scripts/chaos/failover."""

from . import promotions, restores  # noqa: F401 - importing them registers their drills
