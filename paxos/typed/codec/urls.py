"""Finds the classes of pydantic's URLs. Each of them, such as ``HttpUrl``, wraps a ``Url`` of ``pydantic_core``."""

import importlib
from typing import Any, Final

from paxos.typed.codec.caching import cached

_MODULE: Final = "pydantic.networks"


@cached
def url_classes() -> dict[str, Any]:
    """Returns the classes of URLs by name. Raises ImportError without pydantic."""
    module = importlib.import_module(_MODULE)
    return {name: getattr(module, name) for name in module.__all__ if name.endswith(("Url", "Dsn"))}


def core_name(cls: type) -> str | None:
    """Returns the name of the class of ``pydantic_core`` that has the content of a value, or None."""
    if cls.__module__ == _MODULE and cls in url_classes().values():
        return "MultiHostUrl" if hasattr(cls, "hosts") else "Url"
    return cls.__name__ if cls.__module__.startswith("pydantic_core") else None


def url_prefix(url: object) -> bytes:
    """Returns the bytes before the text of a URL: the name of its wrapper, if it has one, and a space."""
    return f"{type(url).__name__} ".encode() if type(url).__module__ == _MODULE else b""
