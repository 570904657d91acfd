"""The code of one function, and whether a value in it goes only into logs and metrics."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any, Final

from paxos.typed.releases.program import is_instrument
from paxos.typed.releases.source import Definition
from paxos.typed.releases.syntax import FUNCTIONS, bindings, has_allow

ALLOW: Final = "# paxos: allow"

_LOGS: Final = {"print", "debug", "info", "warning", "error", "exception", "critical", "observe", "set_attribute"}
_METRICS: Final = {"log", "inc", "incr", "dec", "set", "add", "record", "timing", "gauge", "histogram", "write"}
_CHANGES: Final = {"append", "appendleft", "insert", "add", "setdefault", "extend", "update", "sort"}


def called(node: object) -> str:
    """Returns the name of the function or the method of a call, or "" for another node."""
    return getattr(node.func, "attr", getattr(node.func, "id", "")) if isinstance(node, ast.Call) else ""


class Flow:
    """A function, or a statement of a class or a module. ``holder`` is the name of the enclosing class."""

    def __init__(self, definition: Definition, node: Any, holder: str) -> None:
        self.definition, self.node, self.holder = definition, node, holder
        self.name = next((name for name, _ in bindings(node)), definition.name)
        self.is_function = isinstance(node, FUNCTIONS)
        self.decorators = [getattr(each, "func", each) for each in getattr(node, "decorator_list", ())]
        #: The nodes that run, each with its parent.
        self.parents: dict[ast.AST, Any] = {}
        self._loads: dict[str, list[ast.Name]] = {}
        waiting = [node]
        for parent in waiting:
            idle = [
                getattr(parent, "annotation", None),
                getattr(parent, "returns", None),
                *getattr(parent, "decorator_list", ()),
            ]
            for child in ast.iter_child_nodes(parent):
                if child not in idle:
                    self.parents[child] = parent
                    waiting.append(child)
            if isinstance(parent, ast.Name) and isinstance(parent.ctx, ast.Load):
                self._loads.setdefault(parent.id, []).append(parent)

    def around(self, node: ast.AST) -> Iterator[Any]:
        """Yields an AST node, and then its ancestors."""
        yield node
        while node in self.parents:
            yield (node := self.parents[node])

    def statement(self, node: ast.AST) -> Any:
        return next((each for each in self.around(node) if isinstance(each, ast.stmt)), self.node)

    def call_of(self, node: ast.AST) -> ast.Call | None:
        """Returns the call whose callee is ``node``, or None."""
        parent = self.parents.get(node)
        return parent if isinstance(parent, ast.Call) and parent.func is node else None

    def is_allowed(self, node: ast.AST) -> bool:
        """Whether ``# paxos: allow`` is in a line of the statement, or in the head of the function."""
        return any(has_allow(self.definition.text, each) for each in (self.statement(node), self.node))

    def given_at_import(self) -> list[ast.expr]:
        """Returns the defaults of the parameters, and the arguments of the decorators that are not instruments."""
        found = [*self.node.args.defaults, *filter(None, self.node.args.kw_defaults)] if self.is_function else []
        for each in getattr(self.node, "decorator_list", ()):
            if isinstance(each, ast.Call) and not is_instrument(self.definition.resolve(each.func, -1)):
                found += [*each.args, *(keyword.value for keyword in each.keywords)]
        return found

    def _reads(self, statement: ast.AST) -> list[ast.Name]:
        """Returns the uses of the local variable that a statement assigns."""
        match statement:
            case ast.Assign(targets=[ast.Name() as name]) | ast.AnnAssign(target=ast.Name() as name):
                return [] if self.definition.is_global(name) else self._loads.get(name.id, [])
        return []

    def changed_by(self, node: ast.AST) -> ast.expr | None:
        """Returns the target of an assignment, or the method of a call such as ``a.append(b)``."""
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            return node if not isinstance(node, ast.Name) or self.definition.is_global(node) else None
        return node.func if isinstance(node, ast.Call) and called(node) in _CHANGES else None

    def is_only_shown(self, node: ast.AST) -> bool:
        """Whether a value goes only into logs and metrics."""
        statements = [self.statement(node)]
        for statement in statements:  # the list grows
            match statement:
                case ast.Expr(value=ast.Call() as call) if self._shows(call):
                    continue
                case ast.If():
                    following = [*statement.body, *statement.orelse]
                case _ if reads := self._reads(statement):
                    following = [*map(self.statement, reads)]
                case _:
                    return False
            statements += [each for each in following if each not in statements]
        return True

    def _shows(self, call: ast.Call) -> bool:
        function: Any = call.func
        if called(getattr(function, "value", None)) == "labels":
            function = function.value.func
        return called(call) in _LOGS or (called(call) in _METRICS and self.definition.is_global(function))
