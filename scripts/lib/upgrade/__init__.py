"""The parts of scripts/chaos/upgrade-system and scripts/chaos/upgrade-compose.

Every command, flag and route that they use must also exist in the earlier release.
"""
