"""Writes the source of a custom block as one module that needs nothing of Tessera, to lie beside an export.

A block may come from a script that trains when it is imported, from a notebook or from a package. So no file is copied.
The module has the definitions that the block uses, directly or not: those of the user's own code as source, and those
of libraries as imports. `tessera.nn` becomes the export's own copy of these layers. Does not import torch.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import inspect
import symtable
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

LAYERS_MODULE = "tessera_nn"
"""The module of an export that stands for `tessera.nn`."""
ENTRY = "make_block"
"""The name that the block's class or function has in the module."""
OF_TESSERA = ("tessera", "sharding", "orchestrator", "actors", "checkpoint")
_NEVER_COPIED = ("torch", "transformers")
_FUTURE = "from __future__ import annotations\n"
"""With it, names that occur only in annotations need no definition."""


class SourceError(ValueError):
    """The source cannot be written. The message is a clause about the block, such as "it uses ..."."""


def block_source(part: Any) -> str:
    """Return a module in which `ENTRY` is this class or function. Raises SourceError."""
    return _written(part)[0]


def code_hash(part: Any) -> str:
    """Return a hash of the user's code that a part uses, without comments and formatting; empty if that is unknown."""
    try:
        source, classes = _written(part)
    except SourceError:
        return ""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            node.body = [statement for statement in node.body if not _is_docstring(statement)] or [ast.Pass()]
    # A program may set attributes of a class after its definition.
    attributes = [f"{cls.__name__}.{name} {value}" for cls in classes for name, value in _attributes(cls)]
    return hashlib.sha256("\n".join([ast.unparse(tree), *attributes]).encode()).hexdigest()


def _is_docstring(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _attributes(cls: type) -> Iterator[tuple[str, str]]:
    """Yield the plain values of a class, and the names of its functions."""
    for name, value in sorted(vars(cls).items()):
        if isinstance(value, FunctionType) and not name.startswith("__annotate"):
            yield name, value.__name__
        elif not name.startswith("__") and _is_literal(value):
            yield name, repr(value)


def _written(part: Any) -> tuple[str, list[type]]:
    """Return the module of a part, and the classes that it defines. Raises SourceError."""
    inner = part.func if isinstance(part, functools.partial) else part
    writer = _ModuleWriter((getattr(inner, "__module__", None) or "").partition(".")[0])
    try:
        writer.bind(ENTRY, part, _Scope({}, ast.Module([], [])))
        return writer.text(), writer.classes
    except SourceError:
        raise
    except Exception as error:  # a user's objects may raise anything when they are inspected
        raise SourceError(f"its code cannot be inspected ({type(error).__name__})") from error


@dataclass(frozen=True)
class _Scope:
    """The surroundings of a definition: the values of its outer names, and its file's syntax tree."""

    values: Mapping[str, Any]
    """What its global and enclosing names mean."""
    file: ast.Module


class _ModuleWriter:
    """Collects statements, each after those that it needs in order to run."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._imports: set[str] = set()
        self._statements: list[str] = []
        self.classes: list[type] = []
        self._bound: dict[str, object] = {}
        self._postponed: list[tuple[str, _Scope]] = []
        """Names that are needed only once a function is called, so that two definitions may use each other."""

    def text(self) -> str:
        while self._postponed:
            self._resolve(*self._postponed.pop(0))
        head = f'"""The custom block, with what it uses of its author\'s code."""\n\n{_FUTURE}\n'
        return head + "\n\n\n".join(["\n".join(sorted(self._imports)), *self._statements]) + "\n"

    def bind(self, name: str, value: object, scope: _Scope) -> None:
        """Define a name in the written module: by an import, by copying a definition, or by an assignment."""
        if name in self._bound:
            known = self._bound[name]
            if known is not value and not (_is_literal(value) and repr(known) == repr(value)):
                raise SourceError(f"its code uses the name {name} for two things")
            return
        self._bound[name] = value
        if line := self._import_of(name, value):
            self._imports.add(line)
        elif _is_definition(value) and getattr(value, "__name__", "") == name:
            self._write(*_definition_of(value))
            if isinstance(value, type):
                self.classes.append(value)
        else:
            self._assign(name, value, scope)

    def _assign(self, name: str, value: object, scope: _Scope) -> None:
        try:
            self._statements.append(f"{name} = {self._expression(value, scope)}")
        except SourceError:  # such as a tensor, which the statement that has made it can make again
            assignments = [node for node in scope.file.body if _assigned_name(node) == name]
            if len(assignments) != 1 or _is_definition(value):
                raise
            self._write(assignments[0], scope)

    def _expression(self, value: Any, scope: _Scope) -> str:
        """Return source that gives a value, and bind the names in it."""
        if _is_literal(value):
            return repr(value)
        if type(value) is float:
            return f"float('{value}')"
        if type(value) in (tuple, list, set, frozenset):
            items = value if isinstance(value, tuple | list) else sorted(value, key=repr)  # the same in each process
            return f"{type(value).__name__}([{', '.join(self._expression(item, scope) for item in items)}])"
        if type(value) is dict:
            pairs = (f"{self._expression(key, scope)}: {self._expression(item, scope)}" for key, item in value.items())
            return f"{{{', '.join(pairs)}}}"
        if isinstance(value, functools.partial):
            self.bind("partial", functools.partial, scope)
            arguments = [self._expression(item, scope) for item in (value.func, *value.args)]
            return f"partial({', '.join(arguments)}, **{self._expression(value.keywords, scope)})"
        if (type(value).__module__, type(value).__name__) == ("torch", "dtype"):
            self.bind("torch", sys.modules["torch"], scope)
            return str(value)
        name = getattr(value, "__name__", "")
        if name == "<lambda>":
            return self._adapted(*_definition_of(value))
        if not (name.isidentifier() and (_is_definition(value) or self._import_of(name, value))):
            raise SourceError(f"it uses a {type(value).__name__} that was made while the program ran")
        self.bind(name, value, scope)
        return str(name)

    def _import_of(self, name: str, value: object) -> str:
        """Return the statement that imports a library's value under a name; empty for any other value."""
        if isinstance(value, ModuleType):
            if self.is_copied(value.__name__):
                raise SourceError(f"it uses the module {value.__name__} as a whole")
            return f"import {_aliased(value.__name__, name)}"
        module = getattr(value, "__module__", None) or ""
        own_name = getattr(value, "__name__", "")
        if module.partition(".")[0] in OF_TESSERA and module.partition(".")[0] != self._own_package:
            layers = vars(sys.modules["tessera.nn"]) if "tessera.nn" in sys.modules else {}
            public: str = next((key for key in layers.get("__all__", ()) if layers[key] is value), "")
            if not public:
                raise SourceError(f"it uses {own_name or name} of Tessera, which tessera.nn does not have")
            return f"from .{LAYERS_MODULE} import {_aliased(public, name)}"
        if not module or self.is_copied(module) or getattr(sys.modules.get(module), own_name, None) is not value:
            return ""
        return f"from {module} import {_aliased(own_name, name)}"

    @property
    def _own_package(self) -> str:
        return "" if self._package in (*OF_TESSERA, *_NEVER_COPIED) else self._package

    def is_copied(self, module: str) -> bool:
        """Whether a module's definitions must be copied, because whoever loads the export cannot install it."""
        top = module.partition(".")[0]
        if top in sys.stdlib_module_names or top in _NEVER_COPIED:
            return False
        if top in (self._own_package, *OF_TESSERA) or top not in sys.modules:
            return True
        place = Path(getattr(sys.modules[top], "__file__", None) or "")
        return not ("site-packages" in place.parts or place.is_relative_to(sysconfig.get_path("purelib")))

    def _write(self, node: ast.AST, scope: _Scope) -> None:
        self._statements.append(self._adapted(node, scope))

    def _adapted(self, node: ast.AST, scope: _Scope) -> str:
        """Return the source of a definition for this module, and bind the names that it uses."""
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            node.decorator_list = [decorator for decorator in node.decorator_list if not _registers(decorator, scope)]
        flattener = _Flattener(self, scope, {name for name, _ in _outer_names(ast.unparse(node))})
        source = ast.unparse(flattener.visit(node))
        scope = _Scope({**scope.values, **flattener.values}, scope.file)
        for name, is_needed_now in _outer_names(source):
            if is_needed_now:
                self._resolve(name, scope)
            else:
                self._postponed.append((name, scope))
        return source

    def _resolve(self, name: str, scope: _Scope) -> None:
        if name in scope.values and name not in ("__name__", "__class__"):
            self.bind(name, scope.values[name], scope)
        elif not (name in vars(sys.modules["builtins"]) or name.startswith("__")):
            raise SourceError(f"it uses the name {name}, which has no value outside of the function that defines it")


class _Flattener(ast.NodeTransformer):
    """Replaces `module.thing` by the name `module_thing`, for the modules that the export does not have."""

    def __init__(self, writer: _ModuleWriter, scope: _Scope, outer: set[str]) -> None:
        self._writer = writer
        self._known = {name: value for name, value in scope.values.items() if name in outer}
        self.values: dict[str, object] = {}

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        self.generic_visit(node)
        if not isinstance(node.value, ast.Name):
            return node
        module = (self._known | self.values).get(node.value.id)
        if not (isinstance(module, ModuleType) and self._writer.is_copied(module.__name__)):
            return node
        if not hasattr(module, node.attr):
            raise SourceError(f"it uses {module.__name__}.{node.attr}, which does not exist")
        name = f"{node.value.id}_{node.attr}"
        self.values[name] = getattr(module, node.attr)
        return ast.Name(name, node.ctx)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.AST:
        if node.module == "tessera.nn":
            return ast.ImportFrom(LAYERS_MODULE, node.names, 1)
        self._check_import("." if node.level else node.module or "")
        return node

    def visit_Import(self, node: ast.Import) -> ast.AST:
        for alias in node.names:
            self._check_import(alias.name)
        return node

    def _check_import(self, module: str) -> None:
        top = module.partition(".")[0]
        if not top or (top in sys.modules and self._writer.is_copied(module)):
            raise SourceError(f"it imports {module} inside of a function, and not at the top of its file")


def _aliased(imported: str, name: str) -> str:
    return imported if name == imported else f"{imported} as {name}"


def _is_literal(value: object) -> bool:
    """Whether a value's `repr` is a literal that gives the value back, and is the same in every process."""
    with contextlib.suppress(ValueError, SyntaxError):
        is_plain = type(value) in (bool, int, float, str, bytes, tuple, list, dict, type(None))
        if is_plain and bool(ast.literal_eval(repr(value)) == value):
            return not any(isinstance(node, ast.Set) for node in ast.walk(ast.parse(repr(value))))  # a set has no order
    return False


def _is_definition(value: Any) -> bool:
    return isinstance(value, type) or (callable(value) and isinstance(inspect.unwrap(value), FunctionType))


def _assigned_name(node: ast.stmt) -> str:
    match node:
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return ""


def _registers(decorator: ast.expr, scope: _Scope) -> bool:
    """Whether a decorator is a call of `tessera.register`."""
    match decorator:
        case ast.Call(func=ast.Attribute(value=ast.Name(id=module), attr="register")):
            return getattr(scope.values.get(module), "__name__", "") == "tessera"
        case ast.Call(func=ast.Name(id=name)):
            return getattr(scope.values.get(name), "__module__", "") == "tessera.registry"
    return False


def _outer_names(source: str) -> Iterator[tuple[str, bool]]:
    """Yield the names that a definition takes from outside, and whether it needs each in order to be defined."""

    def names(table: symtable.SymbolTable, is_run: bool) -> Iterator[tuple[str, bool]]:
        for symbol in table.get_symbols():
            if symbol.is_global() and symbol.is_referenced():
                yield symbol.get_name(), is_run
        for inner in table.get_children():
            if inner.get_type() is not symtable.SymbolTableType.ANNOTATION:
                is_function = inner.get_type() is symtable.SymbolTableType.FUNCTION and inner.get_name() != "genexpr"
                yield from names(inner, is_run and not is_function)

    try:
        yield from names(symtable.symtable(_FUTURE + source, "block", "exec"), True)
    except SyntaxError as error:
        raise SourceError(f"a definition in it cannot stand alone ({error.msg})") from None


def _definition_of(value: Any) -> tuple[ast.AST, _Scope]:
    """Return the syntax of a class or a function, with what its names mean."""
    is_class = isinstance(value, type)
    value = value if is_class else inspect.unwrap(value)
    functions = list(_methods(value)) if is_class else [value]
    line = getattr(value, "__firstlineno__", 0) if is_class else value.__code__.co_firstlineno
    try:
        # Only a method knows the file of a class in a notebook.
        file = ast.parse("".join(inspect.findsource(functions[0].__code__ if functions else value)[0]))
    except OSError, TypeError, SyntaxError:
        raise SourceError(f"Python cannot find the source of {value.__name__}") from None
    matches = [node for node in ast.walk(file) if _name_and_line(node) == (value.__name__, line)]
    if len(matches) != 1:
        raise SourceError(f"the source of {value.__name__} has changed, or shares its line with another function")
    values = dict(functions[0].__globals__ if functions else vars(sys.modules[value.__module__]))
    if is_class:  # the bases of a class that a function has defined may be that function's variables
        values = {base.__name__: base for base in value.__bases__} | values
    for function in functions:
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # it was never filled
                values[name] = cell.cell_contents
    return matches[0], _Scope(values, file)


def _methods(cls: type) -> Iterator[FunctionType]:
    """Yield the functions that are written in a class's body."""
    for member in vars(cls).values():
        function = getattr(member, "fget", None) or getattr(member, "func", member)
        function = inspect.unwrap(function) if hasattr(function, "__wrapped__") else function
        is_function = isinstance(function, FunctionType) and function.__code__.co_filename != "<string>"
        if is_function and function.__code__.co_qualname.startswith(f"{cls.__qualname__}."):
            yield function


def _name_and_line(node: ast.AST) -> tuple[str, int] | None:
    if isinstance(node, ast.ClassDef | ast.FunctionDef):
        return node.name, min(part.lineno for part in (node, *node.decorator_list))
    return ("<lambda>", node.lineno) if isinstance(node, ast.Lambda) else None
