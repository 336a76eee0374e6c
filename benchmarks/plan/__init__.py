"""Compares the planner with measured runs, published step times, and an exhaustive search."""
