"""Continues what the drivers of earlier releases have begun."""
