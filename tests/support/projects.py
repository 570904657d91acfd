"""The source tree of a user, which a test edits and imports again, as a new process would."""

from __future__ import annotations

import importlib
import pkgutil
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from paxos.typed.releases.imported import FROZEN


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._tops: set[str] = set()

    def write(self, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(textwrap.dedent(text), encoding="utf-8")
            self._tops |= {each.removesuffix(".py") for each in name.split("/")}

    def edit(self, old: str, new: str) -> None:
        """Replaces a text in all live modules."""
        paths = [each for each in self.folder.rglob("*.py") if "paxos_frozen" not in each.parts]
        assert [each.write_text(each.read_text().replace(old, new)) for each in paths if old in each.read_text()], old

    def forget(self) -> None:
        for name in [each for each in sys.modules if each.partition(".")[0] in self._tops or each.startswith(FROZEN)]:
            del sys.modules[name]
        importlib.invalidate_caches()

    def load(self, name: str = "mart.state:Shop") -> Any:
        self.forget()
        return pkgutil.resolve_name(name)


@contextmanager
def project_in(folder: Path, files: Mapping[str, str]) -> Iterator[Project]:
    (project := Project(folder)).write(files)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.chdir(folder)
        patch.setattr(sys, "dont_write_bytecode", True)  # Python would miss two edits in one second
        patch.setattr(sys, "meta_path", [*sys.meta_path])
        try:
            yield project
        finally:
            project.forget()


#: Each number from 101 on decides a result. No number from 901 on does.
MART = {
    "mart/__init__.py": "from .fees import EXPORTED\nRELEASE = 901\n",
    "mart/fees.py": """
        import functools

        FEE = 101; UNUSED = "é", 902; EXPORTED = 102
        DOTTED, RENAMED = 103, 104
        HANDLERS = {}
        RATES = {"a": 105}  # paxos: allow
        for key in "bc":
            RATES[key] = 106

        def handles(name):
            def add(function):
                HANDLERS[name] = function
                return function
            return add

        def logged(function):
            @functools.wraps(function)
            def wrapper(*args):
                return function(*args) + 107
            return wrapper

        @functools.singledispatch
        def weight(value):
            return 0

        @weight.register
        def _(value: int):
            return 108

        class Rule:
            known = []
            def __init_subclass__(cls):
                cls.known.append(cls)
    """,
    "mart/plugins.py": """
        from mart.fees import Rule, handles

        @handles("gift")
        def gift():
            return 109

        class Sunday(Rule):
            off = 110

        def other():
            return 903
    """,
    "mart/starred.py": "STARRED = 111\nOTHER = 904\n",
    "mart/late.py": "LATE = 112\n",
    "mart/tiers.py": "def gold():\n    return 113\n",
    "mart_taxes.py": "FEE = 114\n",
    "mart/state.py": '''
        """A shop."""
        from __future__ import annotations

        import logging
        from dataclasses import dataclass
        from math import *
        from typing import TYPE_CHECKING

        from typing_extensions import override

        import mart.fees, mart.plugins, mart.fees as prices, mart_taxes
        import paxos
        from mart import EXPORTED, tiers
        from .fees import FEE, HANDLERS, RATES, Rule, logged, weight
        from .starred import *

        if TYPE_CHECKING:
            from mart.web import Request
        try:
            from .local import LIMIT
        except ImportError:
            LIMIT = 115

        log = logging.getLogger(__name__)
        log.debug("imported %d", 905)
        RATES.update(d=116)
        DEFAULT = 117
        Lines = list["Line"]

        class SoldOut(Exception):
            code = 118

        class Missing(KeyError):
            code = 906

        @dataclass
        class Line:
            count: int = 119

        @dataclass
        class Gift(Line):
            def wrap(self):
                return 120

        @dataclass
        class Sold:
            count: int = 121

        # The sum of all fees.
        @logged
        def price(tier, request: Request = None):
            from .late import LATE
            log.debug(f"{tier!r:>{LATE}} and " "more")
            fees = FEE + mart_taxes.FEE + EXPORTED + mart.fees.DOTTED + prices.RENAMED + STARRED + LATE + floor(LIMIT)
            return fees + sum(RATES.values()) + HANDLERS["gift"]() + weight(1) + Rule.known[0].off + vars_of(tiers)

        def vars_of(module):
            return module.gold()

        class Base(paxos.Replicated):
            def unused(self):
                return 907

            def bonus(self):
                return 122

        class Shop(Base):
            emits = Sold
            PAGE = 908
            lines: paxos.Table[int, Lines]
            paid: paxos.Table[str, int]

            def __init__(self) -> None:
                self.paid["start"] = 123

            @paxos.command(raises=SoldOut)
            def buy(self, who: str, count: int = DEFAULT) -> int:
                if count > self.stock():
                    raise SoldOut(who)
                self.paid[who] = self.paid.get(who, 0) + price("gold") + self.bonus()
                return self.paid[who]

            def bonus(self):
                return super().bonus() + Shop.extra()

            @staticmethod
            def extra():
                return 124

            @paxos.query
            def stock(self) -> int:
                return 125

            @paxos.query
            def get(self, who: str) -> Line:
                if who not in self.paid:
                    raise Missing(who)
                return Line(self._shown() + 909)

            def _shown(self):
                return self.PAGE + 910

            @paxos.command
            def add(self, count: int) -> None:
                self.lines[len(self.lines)] = [Line(count)]

            @override
            def wake(self) -> None:
                log.debug("%d", 126)

        print("the web app starts", 911, len(RATES), Shop.add(912))

        if __name__ == "__main__":
            print(913)
    ''',
}
