"""Scheduled faults, injected into the processes and links of a real participant."""
