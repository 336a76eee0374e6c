"""Only the codecs' own files know which codec a run has. All others ask what it states."""

import ast
import re

from sharding.codecs.formats import CODECS
from sharding.parts import BUILT_IN
from tests.shape.modules import load

OWN_FILES = {
    "sharding.config",  # it declares the settings of the built-in codecs
    "sharding.codecs.boundary",  # it builds them
    "sharding.codecs.narrow_boundaries",  # a part of `transform`
    "sharding.compression.calibration",  # it decodes what `quantized` has sent
    "sharding.compression.codec_hooks",  # it builds those that compress
    "orchestrator.migrations.subspace",  # it reads what releases stored for `transform`
}
CLASS = re.compile(r"\b(Dense|Quantized|Transform|AllChannels|Custom)(Format|Codec)\b")


def questions(tree):
    """Yield each comparison of a name with that of a codec, and each test for the class of a codec or a format."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            texts = {part.value for part in ast.walk(node) if isinstance(part, ast.Constant)}
            if texts & set(CODECS) and "name" in ast.unparse(node):
                yield ast.unparse(node)
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("isinstance", "issubclass"):
            if CLASS.search(ast.unparse(node.args[1])):
                yield ast.unparse(node)
        elif isinstance(node, ast.MatchClass):
            if CLASS.search(ast.unparse(node.cls)):
                yield ast.unparse(node)
        elif isinstance(node, ast.MatchValue) and getattr(node.value, "value", None) in CODECS:
            yield ast.unparse(node)


def test_no_other_file_asks_for_the_name_or_the_class_of_a_codec():
    product = {name: module for name, module in load().items() if name not in OWN_FILES}
    assert [(name, question) for name, module in product.items() for question in questions(module.tree)] == []


def test_the_guard_finds_each_kind_of_question():
    source = """
codec.name == "transform"
settings.get("name") in ("dense", "other")
isinstance(format_, int | TransformFormat)
match format_:
    case DenseFormat(): pass
    case "quantized": pass
"""
    assert len(list(questions(ast.parse(source)))) == 5


def test_each_reserved_name_is_a_codec():
    assert tuple(CODECS) == BUILT_IN["codec"]
