"""The drill scripts/chaos/ten-years.

clock, settings, system    the servers, and what happens to them
load                       the clients
health                     findings and metrics that must not exist
measurements, growth       what the servers use, and whether it grows
main                       the months and years
"""
