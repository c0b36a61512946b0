"""The parts of scripts/chaos/failover."""
