"""Simulates one step: the schedule, the devices, the links, averaging and votes."""
