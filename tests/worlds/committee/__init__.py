"""Worlds in which a committee votes."""
