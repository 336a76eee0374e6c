"""Chooses and scores tokens, for a served model and for one in this process."""
