"""Tests of `tessera join`, and of the commands about its tickets."""
