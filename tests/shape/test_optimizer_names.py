"""Only the optimizers' own files know which ones a run has. All others ask for their traits."""

import ast
import re

from sharding.optimizers.builder import RULES
from sharding.parts import BUILT_IN
from sharding.plan.optimizer_traits import INNER, OUTER
from tests.shape.modules import load

NAMES = {*INNER, *OUTER}
OWN_FILES = {
    "sharding.plan.optimizer_traits",
    "sharding.optimizers.builder",
}
CLASS = re.compile(r"\b(AdamW|(Momentum)?SGD|Muon|ReproducibleOptimizer|\w*Nesterov\w*)\b")
WORDS = re.compile("|".join([*NAMES, "optimizer"]), re.IGNORECASE)
"""A file without any of these need not be parsed."""
SETTING = re.compile(r"(optimizer\.name|\.outer_optimizer)$")


def is_name(node):
    return isinstance(node, ast.Constant) and node.value in NAMES


def questions(tree):
    """Yield each comparison with an optimizer's name, each table by that name, and each test for its class."""
    for node in ast.walk(tree):
        match node:
            case ast.Compare() if any(map(is_name, ast.walk(node))):
                yield ast.unparse(node)
            case ast.Dict() if any(map(is_name, node.keys)):
                yield ast.unparse(node)
            case ast.MatchValue() if is_name(node.value):
                yield ast.unparse(node)
            case ast.Subscript() if SETTING.search(ast.unparse(node.slice)):
                yield ast.unparse(node)
            case ast.Call(func=ast.Name(id="isinstance" | "issubclass")) if CLASS.search(ast.unparse(node.args[1])):
                yield ast.unparse(node)


def test_no_other_file_asks_for_the_name_or_the_class_of_an_optimizer():
    others = {name: module for name, module in load().items() if name not in OWN_FILES}
    product = {name: module for name, module in others.items() if WORDS.search(module.text)}
    assert [(name, question) for name, module in product.items() for question in questions(module.tree)] == []


def test_the_guard_finds_each_kind_of_question():
    source = """
optimizer.name != "sgd"
{"adamw": 2}.get(name)
RATES[config.optimizer.name]
isinstance(rule, int | Muon)
match name:
    case "nesterov": pass
"""
    assert len(list(questions(ast.parse(source)))) == 5


def test_each_reserved_name_has_traits_and_a_rule():
    assert tuple(INNER) == tuple(RULES) == BUILT_IN["optimizer"]
    assert tuple(OUTER) == BUILT_IN["outer_optimizer"]
