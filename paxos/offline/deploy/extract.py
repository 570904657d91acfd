"""Builds the files of a frozen copy: extracts from the user's modules all code that a class can reach."""

from __future__ import annotations

import ast
import enum
import inspect
import itertools
import json
from collections.abc import Collection, Iterator
from typing import Final, cast

import msgspec

from paxos.errors import ConfigError
from paxos.machine.codec.hints import is_type
from paxos.typed.declarations import rules_of
from paxos.typed.releases.borrowed import Borrowed, definition_of
from paxos.typed.releases.constants import Constants, Variable, is_settings_class
from paxos.typed.releases.frozen import INIT, CopyFacts, text_checksum
from paxos.typed.releases.program import Module, NameTarget, is_instrument, parts_of
from paxos.typed.releases.source import ROOTS, CodePiece, Reach, source_of
from paxos.typed.releases.syntax import DEFINITIONS, assignments, is_cached_result, lines_of, text_of, writes_of
from paxos.typed.releases.variables import checked_constants, mistakes_in

_HEAD: Final = """\
# Written by `paxos freeze`. Commit this file, and do not edit it.
# flake8: noqa
# isort: skip_file
# mypy: ignore-errors
"""

#: The start and end offsets of a byte range in a module, and the text that replaces the range.
_Edit = tuple[int, int, str]


class Extract:
    """The code of a class, with its queries. Raises ConfigError if it cannot be copied."""

    def __init__(self, owner: type) -> None:
        self._owner = owner
        self._reach = reach = Reach(owner, ROOTS)
        classes = reach.outline.classes
        for kind in owner.__mro__:
            is_at_top = kind in classes and classes[kind].node in classes[kind].module.body
            if not is_at_top and (kind is owner or reach.program.is_own(kind.__module__)):
                raise self._refusal(f"{kind.__qualname__} is not defined at the top level of a .py file. Move it there")
        self._kept = {piece.node for piece in (*reach.tokens, *classes.values())}
        self._globals = {each: label for each, label in reach.labels.items() if isinstance(each, NameTarget)}
        #: The modules that contribute code to the copy.
        self.modules = {each.module for each in reach.tokens} | {each.module for each in self._globals if each.module}
        self.modules |= {module for module, _ in reach.trail} | reach.whole
        for module in self.modules:
            if not module.has_source:
                raise self._refusal(f"{module.name} has no source. Install that module as a library of its own")
        self.constants = Constants(reach.program, self._kept)
        self._known = rules_of(owner).known.classes
        targets = [each for each in Reach(owner, ROOTS[:-1]).labels if isinstance(each, NameTarget)]
        self._counted = {each for target in targets for each in self.constants.named(target)}  # in the checksum
        if not mistakes_in(owner):  # without mistakes, commands use their settings only for logging
            objects = [each for each in self._counted if is_settings_class(type(each.value)) and not each.is_allowed]
            parts = {part for each in objects for part in self.constants.behind(each)}
            self._counted -= {*objects, *(each for each in parts if isinstance(each.value, enum.EnumType))}

    def _refusal(self, why: str) -> ConfigError:
        return ConfigError(f"{self._owner.__name__} cannot be frozen: {why}")

    def files(self) -> dict[str, bytes]:
        """Returns the files of the copy, by their paths in it."""
        files = {}
        for module in self.modules:
            parts = module.name.split(".")
            path = "/".join(parts) + (f"/{INIT}" if "__path__" in module.names else ".py")
            files[path] = _HEAD.encode() + self._text(module)
            for count in range(1, len(parts)):
                files.setdefault("/".join([*parts[:count], INIT]), _HEAD.encode())
        owner, reach, source = self._owner, self._reach, source_of(self._owner)
        fillers = {
            piece.module.file
            for target, label in self._globals.items()
            for piece in reach.pieces.get(label, ())
            if piece.module is not target.module
        }
        definer = reach.outline.classes[owner].module.name
        # All releases of the library must write the same copy, so it omits the commands that later ones add to a recipe.
        commands = sorted(name for name, each in rules_of(owner).commands.methods.items() if each.since <= 1)
        imports = [each.name for each in reach.program.loaded() if each in fillers]
        borrowed = [*self._borrowed()]
        facts = CopyFacts(
            definer,
            owner.__name__,
            commands,
            imports,
            source.checksum,
            text_checksum(files, source.checksum, borrowed),
            borrowed,
        )
        lines = [
            f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in msgspec.to_builtins(facts).items()
        ]
        return files | {INIT: "".join([_HEAD, "\n", *lines]).encode()}

    def _variables(self) -> dict[Variable, list[CodePiece]]:
        """Returns the variables of the copy, each global with the statements that bind or change it."""
        named, found = self.constants.named, dict[Variable, list[CodePiece]]()
        for module in self.modules:
            for title, _ in assignments(each for each in module.body if each in self._kept):
                found |= {each: [] for each in named(NameTarget(module, tuple(title.split("."))))}
        for target, label in self._globals.items():
            found |= {each: self._reach.pieces.get(label, []) for each in named(target)}
        return found

    def _borrowed(self) -> Iterator[Borrowed]:
        """Yields the variables that the copy takes from the live program."""
        reach, pieces = self._reach, self._variables()
        uses = [(at, use) for at, node, _ in reach.tokens for use in text_of(node).uses.values()]
        targets = [target for at, use in uses for target in reach.program.resolve(at, use, set())]
        numbers = {at: [node for node in at.body if node in self._kept] for at in self.modules}
        # A statement runs as a whole, and it must not change a variable of the live program.
        own, running = {each for each in pieces if self._is_own(each, pieces[each])}, set[CodePiece]()
        while more := {piece for each in own for piece in pieces[each]} - running:
            running |= more
            own |= {each for each in pieces if running.intersection(pieces[each])}
        for each in sorted(pieces, key=lambda each: (each.module.name, each.title)):
            module, title = each.module, each.title
            is_assigned = len(pieces[each]) <= len(each.statements) and any(assignments(each.statements))
            if is_assigned and is_instrument(each.value):
                yield Borrowed(module.name, title, "instrument", definition_of(self.constants, each), [], [])
            elif each not in own:
                sort = "variable" if each.holder or each in self._counted or not self._is_setting(each) else "setting"
                sort = "instrument" if is_instrument(each.value) else sort
                read = sorted({path[1] for at, path in targets if at is module and path[1:] and path[0] == title})
                locations = [(at.name, numbers[at].index(cast("ast.stmt", node))) for at, node, _ in pieces[each]]
                yield Borrowed(module.name, title, sort, definition_of(self.constants, each), read, locations)

    def _is_setting(self, variable: Variable) -> bool:
        return variable.is_allowed or is_instrument(variable.value) or self.constants.flaw(variable) is not None

    def _is_own(self, variable: Variable, pieces: list[CodePiece]) -> bool:
        """Whether the copy needs its own variable, because the value belongs to one release."""
        value = variable.value
        if variable in checked_constants(self._owner) or isinstance(variable.holder, enum.EnumType):
            return True
        if variable.holder:
            return value is None or hasattr(type(value), "__get__") or any(map(self._is_of_release, parts_of(value)))
        if not pieces:
            return True
        behind = self.constants.behind(variable)
        if isinstance(value, type) and variable.is_code:  # a settings class is independent of the other classes
            classes = [each for each in behind if isinstance(each.value, type)]
            is_related = issubclass(value, BaseException) or bool(type.__subclasses__(value))
            return is_related or any(each in self._counted or each.value in self._known for each in classes)
        if any(map(is_cached_result, variable.statements)):
            return not self._is_setting(variable)
        if any(isinstance(each.node, DEFINITIONS) for each in pieces) or any(map(self._is_of_release, parts_of(value))):
            return True
        if not self._is_setting(variable):
            return any(each.is_code for each in behind)
        # A collection that the copied code writes to is a cache.
        setup = {node for each in behind for node in self.constants.makers(each)}
        code = [node for _, node, _ in self._reach.tokens if isinstance(node, DEFINITIONS) and node not in setup]
        written = {name for node in code for _, use in writes_of(node) for name in use.path}
        return isinstance(value, Collection) and variable.name in written

    def _is_of_release(self, value: object) -> bool:
        """Whether a value is code, or an object whose class is used in the state."""
        kind = type(value)
        is_data = kind in self._known or (
            isinstance(value, enum.Enum) and any(each.value is kind for each in self._counted)
        )
        is_code = inspect.isroutine(value) or inspect.ismodule(value) or is_type(value)
        return is_code or (is_data and self._reach.program.is_own(kind.__module__))

    def _text(self, module: Module) -> bytes:
        text, result, was_short = _Lines(module.text), b"", False
        for before, node in itertools.pairwise([None, *module.body]):
            if isinstance(node, ast.Import | ast.ImportFrom):
                part = "\n".join(dict.fromkeys(self._imports(module, node, at_top=True))).encode()
            elif node in self._kept:
                part = text.statement(node, before, sorted(self._edits(module, node, text)))
            else:
                continue
            if part:
                is_short = not hasattr(node, "body")
                result += b"\n" * (1 if not result else 0 if is_short and was_short else 2) + part + b"\n"
                was_short = is_short
        return result

    def _edits(self, module: Module, top: ast.stmt, text: _Lines) -> Iterator[_Edit]:
        """Yields the edits that remove unreachable class members and make the imports relative."""
        unused = {each.node for each in self._reach.outline.members} - self._kept
        waiting: list[ast.AST] = [top]
        for parent in waiting:
            for node in ast.iter_child_nodes(parent):
                if isinstance(node, ast.Import | ast.ImportFrom):
                    new = "; ".join(self._imports(module, node, at_top=False)) or "pass"
                    if isinstance(parent, ast.ClassDef) and new == "pass":
                        raise self._refusal(
                            f"{module.location(node)} is an import in a class. Move it to the top of the file"
                        )
                    yield text.start(node), text.end(node), new
                elif node not in unused:
                    waiting.append(node)
        for before, member in itertools.pairwise([None, *top.body] if isinstance(top, ast.ClassDef) else []):
            if member is not None and member in unused:
                yield text.end(before) if before else text.start(member), text.end(member), "" if before else "pass"

    def _imports(self, module: Module, node: ast.Import | ast.ImportFrom, *, at_top: bool) -> Iterator[str]:
        """Yields the statements that replace an import. A nested library import stays even if unused: a ``try`` may test it."""
        used = sorted([how.alias for _, how in self._reach.trail if how.statement is node], key=ast.unparse)
        dots = "." * (module.name.count(".") + 1 + ("__path__" in module.names))
        if isinstance(node, ast.ImportFrom):
            is_own = self._reach.program.is_own(origin := module.origin(node))
            if names := used if is_own or (at_top and origin != "__future__") else node.names:
                yield f"from {dots * is_own}{origin} import {', '.join(map(ast.unparse, names))}"
            return
        for alias in node.names:
            if not self._reach.program.is_own(alias.name):
                if alias in used or not at_top:
                    yield f"import {ast.unparse(alias)}"
            elif alias in used and alias.asname:
                package, _, name = alias.name.rpartition(".")
                yield f"from {dots}{package} import {name} as {alias.asname}"
            elif alias in used:
                yield f"from {dots} import {alias.name.partition('.')[0]}"


class _Lines:
    """The source of a module as bytes, because the columns in a syntax tree are byte offsets."""

    def __init__(self, text: str) -> None:
        self._data = text.encode() + b"\n"
        self._lines = [b"", *self._data.splitlines(keepends=True)]
        self._starts = [0, *itertools.accumulate(map(len, self._lines))]

    def start(self, node: ast.stmt) -> int:
        line = lines_of(node).start
        while line < node.lineno and not self._lines[line].lstrip().startswith(b"@"):  # a decorator in brackets
            line -= 1
        return self._starts[line] + node.col_offset

    def end(self, node: ast.stmt) -> int:
        """Returns the offset after a statement, and after the comment in its last line."""
        line, column = lines_of(node)[-1], node.end_col_offset or 0
        has_comment = self._lines[line][column:].lstrip().startswith(b"#")
        return self._starts[line + 1] - 1 if has_comment else self._starts[line] + column

    def statement(self, node: ast.stmt, before: ast.stmt | None, edits: list[_Edit]) -> bytes:
        """Returns the edited text of a statement, with the comments right above it."""
        at, parts = self.start(node), []
        for line in range(lines_of(node).start - 1, lines_of(before)[-1] if before else 0, -1):
            if not self._lines[line].startswith(b"#"):
                break
            at = self._starts[line]
        for start, end, text in edits:
            parts += [self._data[at:start], text.encode()]
            at = end
        return b"".join([*parts, self._data[at : self.end(node)]])
