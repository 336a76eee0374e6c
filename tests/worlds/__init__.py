"""Simulations that run the real protocols in virtual time, under random faults, and check their rules."""
