"""Scheduled joins and leaves, written as sentences or replayed from traces of real machines."""
