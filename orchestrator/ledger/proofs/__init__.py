"""Follows the signed decisions of a run from its founders on, and checks each against the view before it."""
