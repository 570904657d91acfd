"""The code that a typed state machine reaches in the user's own modules, and its checksum.

The unit is a top-level statement, so a class is hashed whole. Only the state machine's class and its bases are hashed by member,
because their queries may change freely. When in doubt, code is included: that may cost an extra upgrade, but never loses data.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import copy
import hashlib
import inspect
import sys
from collections import ChainMap, Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import is_foreign, type_name
from paxos.machine.codec.hints import is_type
from paxos.typed.declarations import rules_of, subclasses
from paxos.typed.methods import Declaration
from paxos.typed.releases.imported import defining_file, files_at, is_standard
from paxos.typed.releases.program import Module, NameTarget, Program, Trail, functions_in, parts_of
from paxos.typed.releases.syntax import (
    DEFINITIONS,
    FUNCTIONS,
    Use,
    bindings,
    in_order,
    is_ordinary_method,
    lines_of,
    locals_of,
    text_of,
)
from paxos.typed.tables.index import Index

#: The kinds of entry point into the user's code. "hook" includes ``wake``. "class" is the rest of the class body, with the
#: classes of the state, the arguments and the events.
ROOTS: Final = ("class", "__init__", "command", "hook", "query")
#: The global in which a module of a frozen copy stores the checksum of its class, by name.
STATED: Final = "__checksums__"


@dataclass(frozen=True)
class ClassSource:
    """Identifies the code of a class. A frozen copy has the same identity as its original."""

    checksum: str
    parts: Mapping[str, str]
    """A short checksum for each name, such as ``Bank.deposit`` or ``FEE``. Used in messages to name what changed."""


class CodePiece(NamedTuple):
    """A statement of a module, a member of the state machine's class, or a definition inside a function."""

    module: Module
    node: ast.AST
    holder: Any = None
    """The class of a member, or the object of a definition inside a function."""


@dataclass
class Definition:
    """A piece of code that a class reaches."""

    name: str
    node: ast.AST
    """A function, a whole class, or another statement. The state machine and its bases are split into their members."""
    file: str
    text: str = field(repr=False)
    """The source of the whole file."""
    member_of: type | None
    """The class that defines this member: the state machine's class or one of its bases."""
    roots: set[str]
    """The :data:`ROOTS` from which this code is reached."""
    _piece: CodePiece = field(repr=False)
    _outline: _Outline = field(repr=False)

    @property
    def module(self) -> Module:
        return self._piece.module

    def is_global(self, node: ast.AST) -> bool:
        """Whether a whole expression such as ``a`` or ``a.b.c`` begins with a global name, or with an imported one."""
        use = text_of(self.node).uses.get(node)
        return use is not None and (bool(use.imports) or use.path[0] not in self._outline.around(self._piece.holder))

    def resolve(self, node: ast.AST, end: int | None = None) -> object:
        """Returns the present value of an expression such as ``a.b.c``. Returns None for a local variable or an unknown value.

        With ``end=-1``, returns the value of ``a.b`` for ``a.b.c``.
        """
        if (use := text_of(self.node).uses.get(node)) is None:
            return None
        module, path = self._piece.module, use.path
        names = ChainMap(self._outline.around(self._piece.holder), module.names, vars(builtins))
        if use.imports:
            definer, path = self._outline.program.resolve(module, use, set())[0]
            if definer is None and is_standard(path[0]):
                with contextlib.suppress(ImportError):
                    __import__(path[0])
            names = ChainMap(definer.names if definer else sys.modules)
        path = path[:end]
        value = names.get(path[0]) if path else None
        for name in path[1:]:
            static = inspect.getattr_static(value, name, None)  # a property of the user must not run
            is_safe = isinstance(value, type | ModuleType) and not isinstance(static, Declaration)
            value = getattr(value, name, None) if is_safe else static
        return value


@cached
def _head(node: ast.ClassDef) -> ast.ClassDef:
    """Returns the decorators and the bases of a class."""
    head = copy.copy(node)
    vars(head).update(name="", body=[])
    return head


def _names(node: ast.AST) -> list[str]:
    return [name for name, _ in bindings(node)]


class _Outline:
    """The members of the class of a state machine and of its bases, and the locations of other objects in the source."""

    def __init__(self, owner: type) -> None:
        self.owner, self.program = owner, Program(owner)
        self._around: dict[object, dict[str, Any]] = {}
        #: The user's classes among the class and its bases, with their statements.
        self.classes = {kind: found[-1] for kind in owner.__mro__ if (found := self.locate(kind))}
        self.others = [kind for kind in owner.__mro__ if kind not in self.classes]
        #: Maps each member to its entry in ROOTS, or to "" if it is reached only when other code names it.
        self.members: dict[CodePiece, str] = {}
        for kind, (module, node, _) in self.classes.items():
            assert isinstance(node, ast.ClassDef)
            self.members[CodePiece(module, _head(node), kind)] = "class"
            self.members |= {CodePiece(module, each, kind): self._root(kind, each) for each in in_order(node.body)}

    def _root(self, kind: type, node: ast.stmt) -> str:
        name, *more = _names(node) or [""]
        value = vars(kind).get(name)
        is_inherited = any(name in vars(each) for each in self.others)  # a library may call it
        if more or isinstance(value, Index):
            return "class"
        if isinstance(value, Declaration) and not (value.is_query and is_inherited):
            return "query" if value.is_query else "command"
        if not isinstance(node, FUNCTIONS):
            return "" if name.isupper() and not is_inherited and name not in rules_of(self.owner).hints else "class"
        if name in ("__init__", "__post_init__"):
            return "__init__"
        if is_inherited and not name.endswith("__"):
            return "hook"
        return "" if is_ordinary_method(node) and not name.endswith("__") else "class"

    def locate(self, value: type | FunctionType) -> list[CodePiece]:
        """Returns the definition of a class or a function. There may be none, or several with its name."""
        if isinstance(value, type):
            name, qualified = value.__module__, value.__qualname__
        else:
            name, qualified = value.__globals__.get("__name__", ""), value.__code__.co_qualname
        is_loaded = name in sys.modules or name in files_at(self.owner)
        if not is_loaded or (module := self.program.module(name)) is None:
            return []
        own = [each for each in functions_in(value) if each.__code__.co_qualname.startswith(qualified)]
        if own and not any(each.__globals__ is module.names for each in own):  # created by exec()
            return []
        ways = [way for way in module.find(qualified) if isinstance(way[-1], ast.ClassDef) == isinstance(value, type)]
        lines = [each.__code__.co_firstlineno for each in own]
        ways = [way for way in ways if any(line in lines_of(way[-1]) for line in lines)] or ways
        outer = [each for way in ways for each in way[:-1] if isinstance(each, FUNCTIONS)]
        around: dict[str, Any] = {name: None for each in outer for name in locals_of(each, {})}
        for function in own:
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                with contextlib.suppress(ValueError):  # the variable has no value yet
                    if isinstance(cell.cell_contents, type | FunctionType | ModuleType | BuiltinFunctionType):
                        around[name] = cell.cell_contents
        self._around[value] = around
        return [CodePiece(module, way[-1], value) for way in ways]

    def around(self, value: object) -> dict[str, Any]:
        """Returns the variables of the functions that enclose a located definition. A variable that holds data maps to None."""
        return self._around.get(value, {})


outline_of: Final = cached(_Outline)


class Reach:
    """The code that a class reaches from the given :data:`ROOTS`. Raises ConfigError if a file has changed since its import.

    The search order does not depend on module names. So that order can be used to number definitions with the same name.
    """

    def __init__(self, owner: type, roots: Collection[str]) -> None:
        self.outline = outline = outline_of(owner)
        self.program = outline.program
        #: The tokens of each piece, in which labels stand for the global names.
        self.tokens: dict[CodePiece, list[str]] = {}
        #: The label of each global, and of each object that has no global name.
        self.labels: dict[object, str] = {kind: f"<{at}>" for at, kind in enumerate(outline.classes)}
        #: Maps each label to the pieces that define or change the labeled object. The list is empty if there is no source.
        self.pieces: dict[str, list[CodePiece]] = {}
        self.trail: Trail = set()
        self._taken: Counter[str] = Counter()
        self._waiting: deque[CodePiece] = deque()
        self._modules: set[Module] = set()
        #: The modules that the code uses as objects.
        self.whole: set[Module] = set()
        self._of_self: set[str] = set()
        self._attributes: set[str] = set()
        # Assume that an unknown base may use any member of the object.
        unknown = [each for each in outline.others if not is_standard(each.__module__) and not is_foreign(each)]
        self._gives_self = self._reflects = bool(unknown) and "class" in roots

        self._add(piece for piece, root in outline.members.items() if root in roots)
        if "class" in roots:
            self._settle()
            for kind in (owner, *unknown):
                self._object(kind)
            for kind, (module, _, _) in outline.classes.items():
                if module.names.get(kind.__name__) is kind:
                    self._global(module, kind.__name__)
            rules = rules_of(owner)
            for kind in sorted((rules.known if "query" in roots else rules.stored).classes, key=type_name):
                if self.program.is_own(kind.__module__):
                    self._object(kind)
        self._settle()

    def _add(self, pieces: Iterable[CodePiece]) -> None:
        for piece in pieces:
            if piece not in self.tokens:
                self.tokens[piece] = []
                self._modules.add(piece.module)
                self._waiting.append(piece)

    def _settle(self) -> None:
        while True:
            while self._waiting:
                self._read(self._waiting.popleft())
            # Match only attributes of `self`, unless `self` escapes: `self.accounts.get` does not refer to a query `get`.
            names = self._of_self | self._attributes if self._gives_self else self._of_self
            everything = self._gives_self and self._reflects
            self._add(each for each in self.outline.members if everything or names.intersection(_names(each.node)))
            for target in [each for each in self.labels if isinstance(each, NameTarget)]:
                self._add_changes(target)
            if not self._waiting:
                return

    def _read(self, piece: CodePiece) -> None:
        text = text_of(piece.node)
        for how in text.imports:
            self.program.run_import(piece.module, how)
        self.tokens[piece] = [each if isinstance(each, str) else self._use(piece, each) for each in text.tokens]
        for name in text.quoted:
            if is_type(piece.module.names.get(name)):
                self._use(piece, Use((name,), at_import=True))
        self._attributes |= text.attributes
        self._reflects |= text.reflects
        if piece in self.outline.members:
            self._of_self |= text.of_self
            # `self` also escapes to a decorator, and to a function that is assigned in the class body.
            values = map(vars(piece.holder).get, _names(piece.node))
            is_method = any(hasattr(each, "__get__") and not isinstance(each, Index) for each in values)
            is_wrapped = (
                is_method and not is_ordinary_method(piece.node) and getattr(piece.node, "value", True) is not None
            )
            self._gives_self |= text.gives_self or is_wrapped

    def _use(self, piece: CodePiece, use: Use) -> str:
        """Adds the code that a name refers to, and returns the token for the name."""
        around = self.outline.around(piece.holder)
        if use.path[0] in around and not use.imports:
            value = around[use.path[0]]
            if use.at_import and isinstance(piece.holder, type):  # base classes are not in closure cells
                value = next((each for each in piece.holder.__bases__ if each.__name__ == use.path[0]), value)
            label = self._object(value) if isinstance(value, type | FunctionType) else use.path[0]
            return self._token(label, use.path[1:], use)
        if use.path in (("globals",), ("eval",), ("exec",), ("sys", "modules")):
            self._add_module(piece.module)
        tokens = []
        for module, path in self.program.resolve(piece.module, use, self.trail):
            if module is None:
                tokens.append(":" + ".".join(path))
            elif not path:
                tokens.append("a module")
                self._add_module(module)
            elif (
                path[0] in module.bound
                or module is not piece.module
                or self._changes(NameTarget(module, path[:1]), module)
            ):
                tokens.append(self._token(self._global(module, path[0]), path[1:], use))
                if use.at_import and module is piece.module:  # a later statement may give the name another value
                    statements = {*module.defining(path[0]), *self._changes(NameTarget(module, path[:1]), module)}
                    if len(statements) > 1:
                        tokens.append(str(sum(each.lineno < lines_of(piece.node).start for each in statements)))
            else:
                tokens.append(".".join(path))  # built in
        return "|".join(dict.fromkeys(tokens))

    def _token(self, label: str, attributes: tuple[str, ...], use: Use) -> str:
        if label.startswith("<"):  # the class of the state machine
            self._of_self.update(attributes[:1])
            self._gives_self |= attributes[:1] == ("__dict__",) or not (attributes or use.at_import)
        return ".".join([label, *attributes])

    def _label(self, key: object, name: str, pieces: list[CodePiece]) -> None:
        self._taken[name] += 1
        self.labels[key] = label = f"{name}#{self._taken[name]}"
        self.pieces[label] = pieces
        self._add(pieces)

    def _global(self, module: Module, name: str) -> str:
        if (key := NameTarget(module, (name,))) not in self.labels:
            statements = module.defining(name)
            for kind, (definer, node, _) in self.outline.classes.items():
                if (
                    definer is module
                    and kind.__qualname__ == name
                    and (node in statements or module.names.get(name) is kind)
                ):
                    self.labels[key] = self.labels[kind]
                    break
            else:
                self._label(key, name, [CodePiece(module, each) for each in statements])
            self._modules.add(module)
        return self.labels[key]

    def _add_module(self, module: Module) -> None:
        if module not in self.whole:
            self.whole.add(module)
            for name in self.program.all_names(module):
                self._use(CodePiece(module, module.body[0]), Use((name,)))

    def _object(self, value: type | FunctionType) -> str:
        """Adds a class or function that was not reached through a global name, and returns its label."""
        if value not in self.labels:
            pieces = self.outline.locate(value)
            first = value.__qualname__.partition(".")[0]
            module = self.program.module(value.__module__) if value.__module__ in sys.modules else None
            module = pieces[0].module if pieces else module
            is_global = module and module.defining(first) and (pieces or module.names.get(first) is value)
            if module and is_global and "<" not in value.__qualname__:
                return self._global(module, first)
            self._label(value, value.__name__.strip("<>"), pieces)
            for each in (*getattr(value, "__bases__", ()), *(() if pieces else functions_in(value))):
                if self.outline.locate(each):
                    self._object(each)
        return self.labels[value]

    def _changes(self, target: NameTarget, module: Module) -> list[ast.stmt]:
        return self.program.changes(module).get(target, [])

    def _add_changes(self, target: NameTarget) -> None:
        """Adds the statements that fill a global at import time, and the subclasses that a class keeps track of."""
        definer, (name,), label = target.module, target.path, self.labels[target]
        assert definer is not None
        value, is_machine = definer.names.get(name), label.startswith("<")
        modules = {*self._modules, *self.program.may_fill(definer, name)}
        found = [CodePiece(module, each) for module in modules for each in self._changes(target, module)]
        # From unreached modules, keep only registrations of code. Other changes are start-up code and make a global non-constant.
        has_code = any(map(callable, parts_of(value)))
        found = [
            each for each in found if has_code or each.module in self._modules or isinstance(each.node, DEFINITIONS)
        ]
        if isinstance(value, type) and not is_machine and self.program.is_own(value.__module__):
            registers = "__init_subclass__" in vars(value) or self.program.is_own(type(value).__module__)
            for kind in subclasses(value) if registers or "__subclasses__" in self._attributes else ():
                found += [CodePiece(at, node) for at, node, _ in self.outline.locate(kind) if node in at.body]
        for kind, (module, node, _) in self.outline.classes.items():
            if CodePiece(module, node) in found:  # a decorator registers methods
                found.remove(CodePiece(module, node))
                self._add(
                    each for each in self.outline.members if each.holder is kind and not is_ordinary_method(each.node)
                )
        if found:
            self._gives_self |= is_machine
            pieces = {*self.pieces.get(label, ()), *found}
            order = {each: at for at, each in enumerate(self.program.loaded())}
            order[definer.file] = -1
            self.pieces[label] = sorted(
                pieces, key=lambda each: (order.get(each.module.file, len(order)), _start(each.node))
            )
            self._add(self.pieces[label])

    def named(self) -> Iterator[tuple[str, str, list[CodePiece]]]:
        """Yields the label, the display name, and the pieces of each definition that was reached."""
        for piece in self.outline.members:
            if piece in self.tokens:
                name = ".".join(filter(None, [piece.holder.__name__, *_names(piece.node)[:1]]))
                yield self.labels[piece.holder], name, [piece]
        classes = {self.labels[kind]: kind.__name__ for kind in self.outline.classes}
        for label, pieces in sorted(self.pieces.items()):
            yield label, classes.get(label, label.partition("#")[0]), pieces


def _start(node: Any) -> tuple[int, int]:
    return node.lineno, node.col_offset


def checksum_of(tokens: Iterable[str]) -> str:
    """Returns 64 bits as text."""
    return hashlib.sha256("\n".join(tokens).encode()).hexdigest()[:16]


@cached
def source_of(owner: type) -> ClassSource:
    """Returns the identity of the code that determines how a class applies values.

    Raises TypeError if the class has a mistake, and ConfigError if one of its files has changed since the import.
    """
    reach = Reach(owner, ROOTS[:-1])
    whole: list[str] = []
    parts: dict[str, list[str]] = {}
    for label, name, pieces in reach.named():
        checksum = checksum_of(token for piece in pieces for token in reach.tokens[piece])
        whole += label, checksum
        parts.setdefault(name, []).append(checksum)
    short = {name: checksum_of(each)[:8] for name, each in parts.items()}
    # Prefer a frozen copy's recorded checksum: the search depends on variable values, and a copy borrows some from live code.
    stated = defining_file(owner).names.get(STATED, {}).get(owner.__name__)
    return ClassSource(stated or checksum_of(whole), short)


@cached
def reached(owner: type) -> Sequence[Definition]:
    """Returns the code that a class reaches, including from its queries. Raises the errors of :func:`source_of`."""
    outline = outline_of(owner)
    found: dict[CodePiece, Definition] = {}
    for root in ROOTS:
        for _, name, pieces in Reach(owner, [root]).named():
            for piece in pieces:
                module, kind = piece.module, piece.holder if piece in outline.members else None
                new = Definition(name, piece.node, module.file.path, module.text, kind, set(), piece, outline)
                found.setdefault(piece, new).roots.add(root)
    return [*found.values()]
