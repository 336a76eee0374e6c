"""Tests of `sharding.compression`."""
