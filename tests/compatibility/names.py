"""Lists the public names and their signatures. The list is the same on each Python.

A member of a class is public if the reference shows it. The directives in docs/reference say which members it shows.

To write ``names.txt`` again, run ``python tests/compatibility/names.py``.
"""

import dataclasses
import enum
import functools
import importlib
import inspect
import re
import types
import typing
from annotationlib import Format, get_annotations
from collections import ChainMap
from collections.abc import Iterator
from pathlib import Path

import click

from paxos.cli.app import cli
from paxos.remote.metrics import catalog
from paxos.typed.methods import Declaration

FILE = Path(__file__).with_name("names.txt")
REFERENCE = Path(__file__).parents[2] / "docs/reference"
HEAD = (
    "# The public names: see docs/reference/compatibility.md. `python tests/compatibility/names.py` writes this file."
)
#: The public modules, with their public names. None: all in ``__all__``.
MODULES = {
    "paxos": None,
    "paxos.metrics": None,
    # The rest serves the command.
    "paxos.offline": ["Recovery", "chosen_values", "make_cluster", "restore", "verify", "verify_backup"],
    "paxos.recipes": None,
    "paxos.sql": None,
    "paxos.testing": None,
}
#: Users call these through the syntax of Python. Which other special names a class has depends on the Python.
SPECIAL = {
    f"__{name}__"
    for name in (
        "call",
        "enter",
        "exit",
        "aenter",
        "aexit",
        "iter",
        "next",
        "aiter",
        "anext",
        "await",
        "len",
        "getitem",
    )
}


class Text(str):
    """Appears in a signature without quotes."""

    __repr__ = str.__str__


def is_ours(thing: object) -> bool:
    return getattr(thing, "__module__", "").partition(".")[0] == "paxos"


def shown(value: object) -> Text:
    """A default or a constant, without addresses."""
    if isinstance(value, enum.Enum):
        return Text(f"{type(value).__name__}.{value.name}")
    if value is None or type(value) in (bool, int, float, str, bytes, tuple):
        return Text(repr(value))
    return Text(getattr(value, "__name__", f"<{type(value).__name__}>"))


def written(annotation: object) -> object:
    """An annotation as the source has it. Each Python prints evaluated annotations in its own way."""
    if annotation is inspect.Signature.empty:
        return annotation
    return Text(annotation)


def signature(function: typing.Any) -> str:
    found = inspect.signature(function, annotation_format=Format.STRING)
    parameters = [
        each.replace(
            annotation=written(each.annotation),
            default=each.empty if each.default is each.empty else shown(each.default),
        )
        for each in found.parameters.values()
    ]
    text = str(found.replace(parameters=parameters, return_annotation=written(found.return_annotation)))
    return text + (" [async]" if inspect.iscoroutinefunction(function) else "")


def member(found: typing.Any) -> str:
    if isinstance(found, classmethod | staticmethod):
        return f"{signature(found.__func__)} [{type(found).__name__}]"
    if isinstance(found, property):
        return f": {written(get_annotations(found.fget, format=Format.STRING)['return'])} [property]"
    if isinstance(found, Declaration):
        return f"{signature(found.function)} [replicated]"
    if inspect.isdatadescriptor(found) or isinstance(found, types.WrapperDescriptorType):
        return ""  # a slot, or a part of a compiled class
    if inspect.isroutine(found):
        return signature(found)
    return f" = {shown(found)}"


def assigned(cls: type) -> list[str]:
    """The attributes that only ``__init__`` names: all of an exception, and otherwise those with a comment for the reference."""
    if not inspect.isfunction(init := vars(cls).get("__init__")) or not Path(init.__code__.co_filename).is_file():
        return []
    comment = "" if issubclass(cls, BaseException) else r"#:.*\s+"
    return re.findall(comment + r"self\.([a-z]\w*)(?::| =|,)", inspect.getsource(init))


@functools.cache
def directives() -> dict[str, str]:
    """The directive that shows a class in the reference, by the path of the class. It is the text after the class's name."""
    found = {}
    for page in REFERENCE.glob("*.md"):
        module = "paxos" if page.stem in ("api", "options") else f"paxos.{page.stem}"
        pattern = r"^\.\. auto(?:class|exception):: (?:paxos\.)?(\w+)(.*(?:\n +.+)*)"
        found |= {f"{module}.{name}": rest for name, rest in re.findall(pattern, page.read_text(), re.MULTILINE)}
    return found


def is_shown(path: str, name: str) -> bool:
    """Whether the reference shows this member of a class. A directive for ``Class()`` hides the constructor."""
    signature, *parts = re.split(r"\s+:([\w-]+):", directives().get(path, ""))
    options = {option: re.findall(r"\w+", text) for option, text in zip(parts[::2], parts[1::2], strict=True)}
    if name == "__init__":
        return signature != "()"
    return "no-members" not in options and name not in options.get("exclude-members", ())


def is_provisional(cls: type, name: str) -> bool:
    """Whether a field of a dataclass is provisional. Its own docstring says so, or that of the class says so for all fields."""
    if not dataclasses.is_dataclass(cls):
        return False
    own = re.search(rf'^    {name}: .*\n    """Provisional\.', inspect.getsource(cls), re.MULTILINE)
    return bool(own) or "They are provisional" in cls.__doc__


def of_class(path: str, cls: type) -> Iterator[str]:
    """The class with its bases, and its members. It leaves out what a public base lists, or what Python defines."""
    ours = [each for each in cls.__mro__ if is_ours(each)]
    public_bases = [each for each in ours[1:] if each in public().values()]
    foreign = [base for each in ours for base in each.__bases__ if not is_ours(base)]
    bases = [
        base.__name__ for base in (*public_bases, *foreign) if base not in (object, typing.Generic, typing.Protocol)
    ]
    yield f"{path} [class]" + (f" is {', '.join(dict.fromkeys(bases))}" if bases else "")
    listed = {each for base in public_bases for each in base.__mro__}
    lines: dict[str, str] = {}
    for own in reversed([each for each in ours if each not in listed]):
        written_init = not dataclasses.is_dataclass(own) and typing.Protocol not in own.__bases__
        for name, found in vars(own).items():
            is_public = not name.startswith("_") or name in SPECIAL
            if written_init if name == "__init__" else is_public and not any(hasattr(base, name) for base in foreign):
                lines[name] = member(found)
        lines = dict.fromkeys(assigned(own), "") | lines
        for name, annotation in get_annotations(own, format=Format.STRING).items():
            if not name.startswith("_"):
                lines[name] = f": {written(annotation)}{lines.get(name, '')}"
    if dataclasses.is_dataclass(cls):
        fields = [field for field in dataclasses.fields(cls) if not field.name.startswith("_")]
        lines["__init__"] = f"({', '.join(field.name + '=' * field.kw_only for field in fields if field.init)})"
        hints = ChainMap(*(get_annotations(each, format=Format.STRING) for each in cls.__mro__))
        for field in fields:
            if field.default is not dataclasses.MISSING:
                lines[field.name] = f": {hints[field.name]} = {shown(field.default)}"
    promised = [name for name in sorted(lines) if is_shown(path, name) and not is_provisional(cls, name)]
    yield from (f"{path}.{name}{lines[name]}" for name in promised)


@functools.cache
def public() -> dict[str, object]:
    modules = {name: importlib.import_module(name) for name in MODULES}
    return {
        f"{path}.{name}": getattr(module, name)
        for path, module in modules.items()
        for name in sorted(MODULES[path] or module.__all__)
    }


def usage(parameter: click.Parameter) -> str:
    """Such as ``FILE`` or ``[--rate=]``: the name, whether it is needed, and which values it takes."""
    word = parameter.human_readable_name
    if isinstance(parameter, click.Option):
        word = "/".join([*parameter.opts, *parameter.secondary_opts]) + "=" * (not parameter.is_flag)
        word += "|".join(map(str, getattr(parameter.type, "choices", ())))
    word += "..." * (parameter.multiple or parameter.nargs < 0)
    return word if parameter.required else f"[{word}]"


def of_command(path: str, command: click.Command) -> Iterator[str]:
    yield " ".join(["$", path, *map(usage, command.params)])
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from of_command(f"{path} {name}", command.get_command(context, name))


def lines() -> Iterator[str]:
    yield HEAD
    for path, thing in public().items():
        if isinstance(thing, type):
            yield from of_class(path, thing)
        elif typing.get_origin(thing) is typing.Literal:
            yield f"{path} is one of {typing.get_args(thing)}"
        else:
            yield path + (signature(thing) if inspect.isroutine(thing) else "")
    yield from of_command("paxos", cli)
    yield from (f"metric paxos_{name}" for name in sorted(catalog.OF_NODE | catalog.OF_GROUP))


if __name__ == "__main__":
    FILE.write_text("".join(f"{line}\n" for line in lines()))
