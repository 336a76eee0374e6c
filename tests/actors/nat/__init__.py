"""Tests of `actors.nat`."""
