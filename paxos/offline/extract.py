"""Cuts the code that a class reaches out of the user's modules, as the files of a frozen copy."""

from __future__ import annotations

import ast
import itertools
import json
from collections.abc import Iterator
from typing import Final

import msgspec

from paxos.errors import ConfigError
from paxos.machine.declarations import rules_of
from paxos.machine.frozen import INIT, Facts, text_checksum
from paxos.machine.program import Module, Target
from paxos.machine.source import ROOTS, Reach, source_of
from paxos.machine.syntax import FUNCTIONS, bindings, lines_of, text_of

_HEAD: Final = """\
# Written by `paxos freeze`. Commit this file, and do not edit it.
# flake8: noqa
# isort: skip_file
# mypy: ignore-errors
"""
#: With these, a copy could get at the live modules.
_IMPORTERS: Final = ("__import__", ":importlib.import_module", ":pkgutil.resolve_name", ":sys.modules")

#: The offsets of some bytes in a module, and the text that replaces them.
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
        self._kept = {piece.node for piece in (*reach.words, *classes.values())}
        self._globals = {each: label for each, label in reach.labels.items() if isinstance(each, Target)}
        #: The modules that have a part in the copy.
        self.modules = {each.module for each in reach.words} | {each.module for each in self._globals if each.module}
        self.modules |= {module for module, _ in reach.trail} | reach.whole
        for module in self.modules:
            if not module.has_source:
                raise self._refusal(f"{module.name} has no source. Install that module as a library of its own")
        for (module, node, _), words in reach.words.items():
            if found := [each.lstrip(":") for each in words if each.startswith(_IMPORTERS)]:
                raise self._refusal(f"{_place(module, node)} uses {found[0]}. Write an import statement instead")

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
        definer, commands = reach.outline.classes[owner].module.name, sorted(rules_of(owner).commands.methods)
        imports = [each.name for each in reach.program.loaded() if each in fillers]
        facts = Facts(
            definer, owner.__name__, commands, imports, source.checksum, source.conversion, text_checksum(files)
        )
        lines = [
            f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in msgspec.to_builtins(facts).items()
        ]
        return files | {INIT: "".join([_HEAD, "\n", *lines]).encode()}

    def warnings(self) -> Iterator[str]:
        """Yields a sentence for each global of the copy that the rest of the program may change while it runs."""
        used = {Target(at, use.path[:1]) for at, node, _ in self._reach.words for use in text_of(node).uses.values()}
        for module in sorted(self.modules, key=lambda each: each.name):
            for top in [each for each in module.body if each not in self._kept]:
                changed: set[Target] = set()
                for node in ast.walk(top):
                    if isinstance(node, FUNCTIONS):
                        changed.update(self._reach.program.changed_by(module, node, 1, set()))
                for node in top.body if isinstance(top, ast.If) and "__main__" in ast.unparse(top.test) else ():
                    changed.update(self._reach.program.changed_by(module, node, 0, set()))
                    changed.update(Target(module, (name,)) for name, _ in bindings(node))
                for name in sorted(each.path[0] for each in changed & {*used, *self._globals}):
                    yield (
                        f"{_place(module, top)} may change {name}, but the copy has its own {name}. If a result depends on it, "
                        "keep the value in the state, and set it with a command"
                    )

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
        """Removes the members that nothing reaches, and makes the imports relative."""
        unused = {each.node for each in self._reach.outline.members} - self._kept
        waiting: list[ast.AST] = [top]
        for parent in waiting:
            for node in ast.iter_child_nodes(parent):
                if isinstance(node, ast.Import | ast.ImportFrom):
                    new = "; ".join(self._imports(module, node, at_top=False)) or "pass"
                    if isinstance(parent, ast.ClassDef) and new == "pass":
                        raise self._refusal(
                            f"{_place(module, node)} is an import in a class. Move it to the top of the file"
                        )
                    yield text.start(node), text.end(node), new
                elif node not in unused:
                    waiting.append(node)
        for before, member in itertools.pairwise([None, *top.body] if isinstance(top, ast.ClassDef) else []):
            if member is not None and member in unused:
                yield text.end(before) if before else text.start(member), text.end(member), "" if before else "pass"

    def _imports(self, module: Module, node: ast.Import | ast.ImportFrom, *, at_top: bool) -> Iterator[str]:
        """Yields the statements that replace an import. In a ``try``, an unused import of a library has a meaning."""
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


def _place(module: Module, node: ast.AST) -> str:
    return f"{module.file.path}:{lines_of(node).start}"


class _Lines:
    """The bytes of a module. The columns of a syntax tree count bytes."""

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
