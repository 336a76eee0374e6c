"""The versions that peers name when they connect."""

PROTOCOL = 20
"""Peers connect only if they name the same number. Raise it in each release that changes what they send or compute."""
SOFTWARE = "0.14.0"
"""Version of the package. It appears in refusals and is not compared."""
