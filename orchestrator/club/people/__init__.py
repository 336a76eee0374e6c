"""Requests about a club's people: admissions, trustees, departures and the host."""
