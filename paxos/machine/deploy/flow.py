"""Traces where the values in one function come from, and where they go. If unsure, it assumes that the code is harmless."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from typing import Any, Final, Literal

from paxos.machine.deploy.program import is_instrument
from paxos.machine.deploy.source import Definition
from paxos.machine.deploy.syntax import FUNCTIONS, bindings, has_allow, path_of

ALLOW: Final = "# paxos: allow"
#: Where a value is stored. "shared": in a module or in a class. "": local to the running call, or unknown.
#: A "table" differs from other state: a query gets copies of its rows.
Storage = Literal["state", "table", "shared", ""]

_LOGS: Final = {"print", "debug", "info", "warning", "error", "exception", "critical", "observe", "set_attribute"}
_METRICS: Final = {"log", "inc", "incr", "dec", "set", "add", "record", "timing", "gauge", "histogram", "write"}
_ADDS: Final = {"append", "appendleft", "insert", "add", "setdefault"}
_CHANGES: Final = _ADDS | {"extend", "update", "remove", "discard", "clear", "sort", "reverse", "move_to_end", "rotate"}
_TAKES: Final = {"pop", "popleft", "popitem", "setdefault"}
_CHANGE_ARGUMENT: Final = {"heappush", "heappop", "heapify", "heapreplace", "insort", "shuffle", "setattr", "next"}
_KEEP_ORDER: Final = {"list", "tuple", "deque", "iter", "enumerate", "zip", "join", "extend", "fromkeys", "str", "map"}
_IGNORE_ORDER: Final = {"sorted", "set", "frozenset", "len", "sum", "any", "all", "min", "max", "bool"}
_MAKE_SETS: Final = {"union", "intersection", "difference", "symmetric_difference", "copy"}


def called(node: object) -> str:
    """Returns the name of the function or the method of a call, or "" for another node."""
    return getattr(node.func, "attr", getattr(node.func, "id", "")) if isinstance(node, ast.Call) else ""


def _names(node: ast.AST, use: type[ast.expr_context]) -> set[str]:
    """Returns the variables that the code loads or stores."""
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name) and isinstance(each.ctx, use)}


def _may_be(node: ast.AST, key: str) -> bool:
    return not isinstance(node, ast.Constant) or node.value == key


class Flow:
    """A function, or a statement of a class or a module.

    ``holder`` is the name of the enclosing class. ``storage_of`` maps the path of an attribute of ``self`` to its ``Storage``.
    ``hints`` are the annotations of the state machine.
    """

    def __init__(
        self,
        definition: Definition,
        node: Any,
        holder: str,
        storage_of: Callable[[Flow, list[str]], Storage],
        hints: dict[str, Any],
    ) -> None:
        self.definition, self.node, self.holder, self._storage_of = definition, node, holder, storage_of
        self._hints = hints if definition.member_of else {}
        self.name = next((name for name, _ in bindings(node)), definition.name)
        self.is_function = isinstance(node, FUNCTIONS)
        self.decorators = [getattr(each, "func", each) for each in getattr(node, "decorator_list", ())]
        #: The parameters, with the texts of their annotations.
        self.parameters = {
            each.arg: ast.unparse(each.annotation or each)
            for each in (ast.iter_child_nodes(node.args) if self.is_function else ())
            if isinstance(each, ast.arg)
        }
        #: The nodes that run, each with its parent.
        self.parents: dict[ast.AST, Any] = {}
        self._names: dict[tuple[str, bool], list[ast.Name]] = {}  # keyed by (name, whether the use is a read)
        self._met: dict[object, set[ast.AST]] = {}  # the nodes that each running search has visited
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
            if isinstance(parent, ast.Name):
                self._names.setdefault((parent.id, isinstance(parent.ctx, ast.Load)), []).append(parent)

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

    # -- local variables

    def _answers(self, question: Callable[[Any], Any], nodes: list[Any]) -> list[Any]:
        """Applies ``question`` to the nodes that this search has not visited yet. So cycles of variables cannot make it loop."""
        begins, met = question not in self._met, self._met.setdefault(question, set())
        new = [each for each in nodes if each is None or each not in met]
        met.update(new)
        answers = [each and question(each) for each in new]
        if begins:
            del self._met[question]
        return answers

    def _values(self, name: str, *, items: bool = False) -> list[ast.expr | None]:
        """Returns the values assigned to a variable (None: unknown). With ``items``, a ``for`` loop contributes its iterable."""
        found: list[ast.expr | None] = [None] if name in self.parameters else []
        for target in self._names.get((name, False), ()):
            parent, statement = self.parents[target], self.statement(target)
            if isinstance(parent, ast.Assign | ast.AnnAssign | ast.NamedExpr):
                found.append(parent.value)
            elif not isinstance(parent, ast.AugAssign):
                found.append(statement.iter if items and isinstance(statement, ast.For) else None)
        return found

    def _reads(self, statement: ast.AST) -> list[ast.Name]:
        """Returns the uses of the local variable that a statement assigns."""
        match statement:
            case ast.Assign(targets=[ast.Name() as name]) | ast.AnnAssign(target=ast.Name() as name):
                return [] if self.definition.is_global(name) else self._names.get((name.id, True), [])
        return []

    # -- where a value comes from

    def storage(self, node: ast.AST) -> Storage:
        """Returns where the value of an expression such as ``self.orders[3].items`` is stored."""
        path: list[str] = []
        while not self.definition.is_global(node):
            match node:
                case ast.Name(id="cls") if self.holder and [*self.parameters][:1] == ["cls"]:
                    return "shared"
                case ast.Attribute(attr="__class__") | ast.Call(func=ast.Name(id="type")):
                    return "shared"
                case ast.Name(id="self"):
                    return self._storage_of(self, path)
                case ast.Name():
                    storages: set[Storage] = {
                        each or "" for each in self._answers(self.storage, self._values(node.id, items=True))
                    }
                    storage = storages.pop() if len(storages) == 1 else ""
                    return self._storage_of(self, ["", *path]) if storage == "state" else storage
                case ast.Attribute(value=node, attr=name):
                    path = [name, *path]
                case ast.Subscript() if not (isinstance(node.slice, ast.Slice) and isinstance(node.ctx, ast.Load)):
                    node = node.value
                case ast.Call(func=ast.Attribute(attr="get" | "setdefault" | "values" | "items") as method):
                    if self.definition.is_global(method):
                        return "shared" if isinstance(self.definition.resolve(method, -1), dict) else ""
                    node, path = method.value, path if path_of(method.value) != ("self",) else [called(node)]
                case _:
                    return ""
        return "shared"

    def may_have(self, node: ast.AST, key: str, in_parameter: Callable[[str], bool]) -> bool:
        """Whether data, such as a dict or the dump of a model, may have a key. Data of an unknown origin may."""

        def has(node: ast.AST) -> bool:
            match node:
                case ast.Dict():
                    pairs = zip(node.keys, node.values, strict=True)
                    return any(_may_be(each, key) if each else has(value) for each, value in pairs)
                case ast.BinOp(op=ast.BitOr()):
                    return has(node.left) or has(node.right)
                case ast.keyword():
                    return node.arg == key if node.arg else has(node.value)
                case ast.Call(func=ast.Attribute(attr="model_dump" | "model_dump_json" | "dict", value=model)):
                    left_out = [each.value for each in node.keywords if each.arg == "exclude"]
                    names = [getattr(name, "value", None) for each in left_out for name in getattr(each, "elts", ())]
                    return key not in names and has(model)
                case ast.Call() if called(node) in ("dict", "asdict", "vars", "loads"):
                    return any(map(has, [*node.args, *node.keywords]))
                case ast.Name(id=name) if not self.definition.is_global(node):
                    values = self._values(name)[name in self.parameters :]
                    added = (adds(each) for each in self.parents if getattr(each, "id", "") == name)
                    is_given = name in self.parameters and in_parameter(name)
                    return is_given or None in values or any(added) or any(self._answers(has, values))
            return True

        def adds(use: ast.AST) -> bool:
            if isinstance(parent := self.parents[use], ast.Subscript) and parent.value is use:
                return isinstance(parent.ctx, ast.Store) and _may_be(parent.slice, key)
            return isinstance(parent, ast.AugAssign) or getattr(parent, "attr", "") in ("update", "setdefault")

        return has(node)

    def is_set(self, node: ast.AST) -> bool:
        """Whether a value is certainly a built-in set. Arguments of commands never are, because they arrive as ordered sets."""
        if self.definition.is_global(node):
            return isinstance(self.definition.resolve(node), set | frozenset)
        match node:
            case ast.Name():
                return {*self._answers(self.is_set, self._values(node.id))} == {True}
            case ast.BinOp(op=ast.BitAnd() | ast.BitOr() | ast.BitXor() | ast.Sub()):
                views = "keys", "items"
                return called(node.left) in views or (
                    (called(node.right) in views or self.is_set(node.right)) and self.is_set(node.left)
                )
            case ast.Call(func=ast.Attribute(value=value, attr=name)):
                return name in _MAKE_SETS and (self.is_set(value) or path_of(value) == ("set",))
            case ast.Call():
                return any(self.definition.resolve(node.func) is each for each in (set, frozenset))
        return isinstance(node, ast.Set | ast.SetComp)

    def has_only_ints(self, node: ast.AST) -> bool:
        """Whether a value is made of integers, whose hashes are the same in each process."""
        waiting: list[Any] = [node]
        for each in waiting:
            match each:
                case ast.Name(id=name) if name not in self.parameters and (values := self._values(name)):
                    waiting += [value for value in values if value not in waiting]
                case ast.Name(id=name) | ast.Attribute(value=ast.Name(id="self"), attr=name):
                    hint = (self.parameters if isinstance(each, ast.Name) else self._hints).get(name)
                    if not re.fullmatch(r"int|[\w.]+\[int(\]|,.*)", str(hint)):
                        return False
                case (
                    ast.Call(func=ast.Name(id="set" | "frozenset"), args=[part])
                    | ast.Call(func=ast.Attribute(value=part, attr="keys"))
                ):
                    waiting.append(part)
                case ast.BinOp():
                    waiting += each.left, each.right
                case ast.Set() | ast.List():
                    waiting += each.elts
                case _ if called(each) != "range" and type(getattr(each, "value", None)) is not int:
                    return False
        return True

    # -- where a value goes

    def changed_by(self, node: ast.AST) -> ast.expr | None:
        """Returns the target of an assignment, the method of a call such as ``a.append(b)``, or the ``a`` of ``next(a)``."""
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            return node if not isinstance(node, ast.Name) or self.definition.is_global(node) else None
        if not isinstance(node, ast.Call):
            return None
        name, for_effect = called(node), isinstance(self.parents[node], ast.Expr)
        if name in _CHANGE_ARGUMENT and node.args and self.definition.is_global(node.func):
            return node.args[0]
        changes = name in _TAKES or (name in _CHANGES and for_effect)
        return node.func if changes and isinstance(node.func, ast.Attribute) else None

    def changes_default(self, node: ast.AST) -> bool:
        """Whether an AST node mutates a parameter with a mutable default, such as ``seen=[]``."""
        name = getattr(getattr(self.changed_by(node), "value", None), "id", "")
        if name not in self.parameters or len(self._values(name)) > 1:
            return False
        given = self.node.args
        parameters, defaults = given.posonlyargs + given.args + given.kwonlyargs, given.defaults + given.kw_defaults
        pairs = zip(parameters[::-1], defaults[::-1], strict=False)
        return any(each.arg == name and isinstance(default, ast.List | ast.Dict) for each, default in pairs)

    def is_only_shown(self, node: ast.AST) -> bool:
        """Whether a value goes only into logs and metrics, which may differ between nodes."""
        match statement := self.statement(node):
            case ast.Expr(value=ast.Call(func=function) as call):
                if called(labels := getattr(function, "value", None)) == "labels":
                    function = vars(labels)["func"]
                storage, name = self.storage(function), called(call)
                return (name in _LOGS and storage not in ("state", "table")) or (
                    name in _METRICS and storage == "shared"
                )
            case ast.If():
                return all(self._answers(self.is_only_shown, [*statement.body, *statement.orelse]))
            case ast.Assign() | ast.AnnAssign() if reads := self._reads(statement):
                return all(self._answers(self.is_only_shown, reads))
        return False

    def is_stored(self, node: ast.AST) -> bool:
        """Whether this object itself, rather than a copy, becomes part of the state."""
        match parent := self.parents.get(node):
            case ast.Assign(targets=[ast.Name() as name]) | ast.AnnAssign(target=ast.Name() as name):
                return self._values(name.id) == [node] and any(self._answers(self.is_stored, self._reads(parent)))
            case ast.Assign(targets=[target, *_]) | ast.AnnAssign(target=target):
                return self.storage(target) == "state" and not isinstance(getattr(target, "slice", None), ast.Slice)
            case ast.Subscript(ctx=ast.Store()):
                return node is parent.slice and self.storage(parent) == "state"
            case ast.Call() if node in parent.args and called(parent) in _ADDS:
                return self.storage(parent.func) == "state"
            case ast.Tuple() | ast.List() | ast.Dict() | ast.DictComp() | ast.ListComp():
                return self.is_stored(parent)
        return (
            called(parent) == "defaultdict" and node in vars(parent)["args"][:1] and self.is_stored(self.parents[node])
        )

    def shows_order(self, node: ast.AST) -> bool:
        """Whether the order of the items of a set has an effect."""
        match parent := self.parents.get(node):
            case ast.For():
                return any(
                    self._depends_on_order(each, parent) for statement in parent.body for each in ast.walk(statement)
                )
            case ast.comprehension() | ast.Starred():
                return getattr(parent, "iter", node) is node and self._keeps_order(self.parents[parent])
            case ast.Attribute(attr="pop") | ast.AugAssign(op=ast.Add()):
                return True
            case ast.Call(func=ast.Name(id="min" | "max")):  # the first one wins a tie; a tuple usually breaks ties
                keys = [each.value for each in parent.keywords if each.arg == "key"]
                return any(not isinstance(getattr(key, "body", None), ast.Tuple) for key in keys)
            case ast.Call(func=ast.Name(id="sorted")):  # these sort keys produce ties, which keep the set's order
                return any(path_of(each.value)[-1:] in [("len",), ("count",), ("get",)] for each in parent.keywords)
        return called(parent) in _KEEP_ORDER and self._keeps_order(self.parents[node])

    def _keeps_order(self, node: ast.AST) -> bool:
        """Whether the code uses or preserves the order of a list or a dict."""
        parent = self.parents[node]
        if reads := self._reads(parent):
            is_sorted = any(getattr(self.parents[each], "attr", "") == "sort" for each in reads)
            return not is_sorted and any(self._answers(self._keeps_order, reads))
        if isinstance(parent, ast.For | ast.comprehension):
            return self.shows_order(node)
        if isinstance(node, ast.Set | ast.SetComp) or isinstance(parent, ast.Compare | ast.If | ast.UnaryOp):
            return False
        return called(parent) not in _IGNORE_ORDER and not isinstance(self.statement(node), ast.Raise)

    def _depends_on_order(self, node: ast.AST, loop: ast.For) -> bool:
        """Whether a step in a loop may depend on the order of the items. Deleting and counting do not."""
        match node:
            case ast.Assign(targets=[ast.Subscript() as target]):
                # A table sorts its keys, but the order still decides which row gets which serial or random number.
                return self.storage(target) in ("state", "table")
            case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="append")) if (
                len(values := self._values(name)) == 1
            ):
                return any(self._answers(self._keeps_order, values))
            case ast.Call(func=ast.Attribute(value=value, attr=name)) if name in _ADDS:
                # The order does not matter if each item has its own container, as in self.index[item].append(...).
                is_per_item = isinstance(value, ast.Subscript) and _names(value, ast.Load) & _names(loop, ast.Store)
                return self.storage(value) in ("state", "table") and not is_per_item
            case ast.Return():
                return not isinstance(node.value, ast.Constant | None)
        return called(node) == "emit"
