"""Tests of this folder use real connections."""


def pytest_itemcollected(item):
    item.add_marker("connected")
