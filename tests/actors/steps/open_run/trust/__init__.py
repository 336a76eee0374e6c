"""Tests of the bounds on what contributors claim."""
