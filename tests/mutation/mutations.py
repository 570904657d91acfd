"""Lists all small changes of a Python file, by fixed rules. ``sampling`` draws some of them, and runs the tests on them."""

import ast
import copy
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

__all__ = ["PROBES", "PROBE_BYTES", "Mutation", "mutations", "with_probes"]

PROBES: Final = "MUTANT_PROBES"  # the environment variable that names the file of `with_probes`
PROBE_BYTES: Final = 1 << 18  # the size of that file: more than the package has lines
# The name is a builtin, because the library checks which global names a command uses.
_OPENING: Final = f"""
import builtins, mmap, os
if not hasattr(builtins, "_reached"):
    with open(os.environ.get({PROBES!r}, "/dev/zero"), "r+b") as file:
        builtins._reached = mmap.mmap(file.fileno(), {PROBE_BYTES})
"""
_PAIRS: Final = [
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.And, ast.Or),
    (ast.Add, ast.Sub),
    (ast.Mult, ast.FloorDiv),
    (ast.LShift, ast.RShift),
]
_OTHER: Final = {**dict(_PAIRS), **{b: a for a, b in _PAIRS}, ast.Div: ast.Mult, ast.Mod: ast.FloorDiv}
_OPPOSITE: Final = {"min": "max", "max": "min", "any": "all", "all": "any"}
_FUNCTIONS: Final = ast.FunctionDef, ast.AsyncFunctionDef
_DROPPED: Final = ast.Expr, ast.AugAssign, ast.Raise, ast.Delete, ast.Break, ast.Continue


@dataclass(frozen=True, slots=True)
class Mutation:
    """One expression or statement of a file, and its replacement."""

    file: str
    old: ast.expr | ast.stmt
    new: str
    lines: frozenset[int]
    """A test can notice the change only if it runs a statement that begins in one of these lines."""

    @property
    def place(self) -> str:
        return f"{self.file}:{self.old.lineno}:{self.old.col_offset}"

    def __str__(self) -> str:
        return f"{self.place}: {ast.unparse(self.old):.150} -> {self.new:.150}"

    def apply(self, source: str) -> str:
        old, lines = self.old, source.encode().splitlines(keepends=True)
        assert old.end_lineno is not None
        before = [*lines[: old.lineno - 1], lines[old.lineno - 1][: old.col_offset]]
        after = [lines[old.end_lineno - 1][old.end_col_offset :], *lines[old.end_lineno :]]
        new = f"({self.new})" if isinstance(old, ast.expr) else self.new
        return b"".join([*before, new.encode(), *after]).decode()


def mutations(file: str, source: str) -> Iterator[Mutation]:
    """Yields all mutations. Texts, annotations, decorators and assertions stay as they are."""
    tree = ast.parse(source)
    running = _in_functions(tree)
    for statement in _statements(tree):
        if changes := [change for node in _parts(statement) for change in _changes(node)]:
            lines = frozenset(each.lineno for each in _users(statement, running))
            for old, new in changes:
                if new.count(":=") >= sum(
                    isinstance(part, ast.NamedExpr) for part in ast.walk(old)
                ):  # else a NameError
                    yield Mutation(file, old, new, lines)


def with_probes(source: str, offset: int) -> ast.Module:
    """Returns a module whose functions set byte ``offset + N`` of a file before they run a statement in line N.

    The file is mapped into memory. So this costs little, and works in all threads and in processes that are killed.
    """
    tree = ast.parse(source)
    running = _in_functions(tree)

    class Probes(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
            self.generic_visit(node)
            if isinstance(node, ast.stmt) and node in running:
                probe = ast.parse(f"_reached[{offset + node.lineno}] = 1").body[0]
                return [ast.increment_lineno(probe, node.lineno - 1), node]
            return node

    Probes().visit(tree)
    head = sum(isinstance(each, ast.ImportFrom) and each.module == "__future__" for each in tree.body)
    tree.body.insert(head + bool(ast.get_docstring(tree)), ast.parse(f"exec({_OPENING!r}, {{}})").body[0])
    return tree


def _statements(tree: ast.AST) -> Iterator[ast.stmt]:
    for node in ast.walk(tree):
        match node:
            case ast.Expr(value=ast.Constant()) | ast.Assert() | ast.If(test=ast.Name(id="TYPE_CHECKING")):
                continue
            case ast.stmt():
                yield node


def _in_functions(tree: ast.AST) -> set[ast.stmt]:
    bodies = [top for node in ast.walk(tree) if isinstance(node, _FUNCTIONS) for top in node.body]
    return {statement for top in bodies for statement in _statements(top)}


def _parts(node: ast.AST) -> Iterator[ast.AST]:
    """Yields a statement and its expressions, but not the statements in it."""
    yield node
    for field, value in ast.iter_fields(node):
        if field not in ("annotation", "returns", "decorator_list"):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST) and not isinstance(child, ast.stmt | ast.JoinedStr | ast.pattern):
                    yield from _parts(child)


def _users(statement: ast.stmt, running: set[ast.stmt]) -> set[ast.stmt]:
    """The statements in functions through which a statement has its effect. In doubt, these are all of the file."""
    if statement in running:
        return {statement}
    match statement:
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            users = {each for each in running if any(getattr(part, "id", None) == name for part in _parts(each))}
        case _:
            users = _in_functions(statement)
    return users or running


def _changes(node: ast.AST) -> Iterator[tuple[ast.expr | ast.stmt, str]]:
    def altered(**fields: object) -> str:
        other = copy.copy(node)
        vars(other).update(fields)
        return ast.unparse(other)

    if isinstance(node, _DROPPED):
        yield node, "pass"
    if isinstance(node, ast.BinOp | ast.BoolOp | ast.AugAssign) and type(node.op) in _OTHER:
        yield node, altered(op=_OTHER[type(node.op)]())
    match node:
        case ast.If(test=test) | ast.IfExp(test=test) | ast.comprehension(ifs=[test]):
            yield test, "True"
            yield test, "False"
        case ast.Compare(ops=ops):
            for at, op in enumerate(ops):
                yield node, altered(ops=[*ops[:at], _OTHER[type(op)](), *ops[at + 1 :]])
        case ast.BoolOp(values=values):
            for at in range(len(values)):
                yield node, altered(values=values[:at] + values[at + 1 :])
        case ast.UnaryOp(op=ast.Not() | ast.USub(), operand=operand):
            yield node, ast.unparse(operand)
        case ast.Constant(value=bool(value)):
            yield node, repr(not value)
        case ast.Constant(value=int(number) | float(number)):
            yield node, repr(number + 1)
        case ast.Call(func=ast.Name(id=name)) if name in _OPPOSITE:
            yield node, altered(func=ast.Name(_OPPOSITE[name]))
        case ast.Return(value=None):
            yield node, "pass"
        # Without the assignment of a plain name, the next use of the name mostly raises. Any test would notice that.
        case ast.Assign(targets=targets) if any(
            isinstance(part, ast.Attribute | ast.Subscript) for target in targets for part in ast.walk(target)
        ):
            yield node, "pass"
