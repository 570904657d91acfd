"""Gives pydantic's URLs the same schema and the same bytes in all its releases.

Since pydantic 2.10, ``HttpUrl`` is a class that wraps a ``Url`` of ``pydantic_core``. Before, it was only an annotation of it.
So this module makes a stand-in for each such class, and a writer finds the class of a value by its scheme.
"""

import abc
import importlib
import itertools
from collections.abc import Iterable
from typing import Any, Final, get_args

from paxos.typed.codec.caching import cached

_MODULE: Final = "pydantic.networks"


@cached
def url_classes() -> dict[str, Any]:
    """Returns the classes of URLs by name. Raises ImportError without pydantic."""
    module = importlib.import_module(_MODULE)
    found = {name: getattr(module, name) for name in module.__all__ if name.endswith(("Url", "Dsn"))}
    for name, hint in () if isinstance(module.HttpUrl, type) else found.items():
        core, limits = get_args(hint) or (hint, None)
        found[name] = abc.ABCMeta(name, (), {"__module__": _MODULE, "core": core, "limits": limits})
        found[name].register(core)
    return found


def core_name(cls: type) -> str | None:
    """Returns the name of the class of ``pydantic_core`` that has the content of a value, or None."""
    if cls.__module__ == _MODULE and cls in url_classes().values():
        return "MultiHostUrl" if hasattr(getattr(cls, "core", cls), "hosts") else "Url"
    return cls.__name__ if cls.__module__.startswith("pydantic_core") else None


def with_url_class(hint: Any, extras: Iterable[Any]) -> tuple[Any, tuple[Any, ...]]:
    """Takes the parts of an ``Annotated``, and returns them as pydantic 2.10 has them."""
    if isinstance(hint, type) and hint.__module__.startswith("pydantic_core"):
        for extra, cls in itertools.product([*extras, None], stand_ins(url_classes().values())):
            if cls.core is hint and cls.limits is extra:
                return cls, tuple(each for each in extras if each is not extra)
    return hint, (*extras,)


def stand_ins(classes: Iterable[type]) -> list[Any]:
    return [each for each in classes if each.__module__ == _MODULE and "core" in vars(each)]


def allows(stand_in: Any, scheme: str) -> bool:
    return stand_in.limits is None or scheme in stand_in.limits.allowed_schemes


def check_urls(classes: Iterable[type]) -> None:
    """Raises TypeError if the scheme of a URL would not tell its class."""
    for one, other in itertools.permutations(stand_ins(classes), 2):
        if one.limits and one.core is other.core and any(allows(other, each) for each in one.limits.allowed_schemes):
            raise TypeError(
                f"the annotations have {one.__name__} and {other.__name__}, but this release of pydantic cannot tell their "
                "values apart. Use only one of them, or install pydantic 2.10 or later"
            )
