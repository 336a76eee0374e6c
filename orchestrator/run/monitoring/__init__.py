"""The driver's loop, and the faults and the churn that a simulation injects from it."""
