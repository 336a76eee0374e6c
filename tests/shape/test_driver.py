"""The driver launches and watches. What clubs and contributors need is in its features."""

import ast
import re

from tests.shape.test_import_rules import modules

SCREEN = 40


def test_the_driver_asks_for_neither_clubs_nor_contributors():
    nodes = [node for name in ("starting", "driver") for node in ast.walk(modules()[f"orchestrator.run.{name}"].tree)]
    names = {getattr(node, field, None) or "" for node in nodes for field in ("id", "attr", "name", "module")}
    assert "features_of" in names
    assert [
        name for name in names if re.search("hosted|hosting|club|contributor|hands_over|reserved", name, re.IGNORECASE)
    ] == []


def test_each_method_of_the_driver_fits_on_a_screen():
    tree = modules()["orchestrator.run.driver"].tree
    (driver,) = (node for node in tree.body if isinstance(node, ast.ClassDef) and node.name == "Driver")
    lines = {node.name: node.end_lineno - node.lineno + 1 for node in driver.body if isinstance(node, ast.FunctionDef)}
    assert "run" in lines
    assert {name: count for name, count in lines.items() if count > SCREEN} == {}
