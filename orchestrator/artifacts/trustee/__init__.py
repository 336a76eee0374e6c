"""Trustees: their keys, what they believe of a store, and to whom they give their shares."""
