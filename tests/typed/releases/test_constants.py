"""A command reads only constants, and a frozen copy borrows all else from the live program (rule 38)."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import book
from paxos.cli.app import run
from paxos.typed.releases.frozen import copies_of
from paxos.typed.releases.imported import FROZEN
from paxos.typed.releases.source import source_of
from paxos.typed.releases.variables import mistakes_in
from projects import Project, project_in

SECRET = "7654321"
HEAD = """
import dataclasses, datetime, decimal, enum, functools, json, logging, os, pathlib, re, sys, typing
import paxos, prometheus_client, pydantic
from opentelemetry import metrics, trace
"""
TILL = """
from till import conf
from till.conf import *
class Till(paxos.Replicated):
    @paxos.command
    def pay(self) -> typing.Any:
        return {}
    @paxos.query
    def show(self) -> typing.Any:
        return {}
    {}
"""
ENV = "os.environ['FEE']"
SETTINGS = "@dataclasses.dataclass\nclass Settings:\n fee: int = 0\nsettings = Settings()"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    monkeypatch.setenv("FEE", SECRET)
    with project_in(tmp_path / "new", {"till/__init__.py": "", "till/fee.json": "7"}) as made:
        yield made


def release(project: Project, conf: str, pay: str = "0", show: str = "0", more: str = "", main: str = "") -> Any:
    """Writes a program, starts it, and returns its class."""
    state = "import paxos, typing" + TILL.format(pay, show, more)
    main = f"from till.state import *\n{main}"
    project.write({"till/conf.py": HEAD + conf, "till/state.py": state, "till/main.py": main})
    return project.load("till.main:Till")


def freeze(project: Project, *words: str) -> None:
    project.forget()
    assert run(["freeze", "till.state:Till", *words]) == 0
    assert not [each for each in project.folder.rglob("*.py") if SECRET in each.read_text()]


def old(till: type) -> Any:
    return copies_of(till)[0].load()()


@pytest.mark.parametrize(
    ("conf", "pay", "rest"),
    [
        (f"A = {ENV}", "conf.A", {}),
        (f"B = {ENV}\nC, A = 1, [B]", "A", {}),
        (f"def load(): return {ENV}\nA = load()", "A", {}),
        ("get = pathlib.Path.read_text\nA = get(pathlib.Path('till/fee.json'))", "A", {}),
        ("A = __file__", "A", {}),
        ("def f():\n from django.conf import settings\n return settings.FEE", "f()", {}),
        (f"A = {ENV}", "getattr(conf, 'A', 0)", {}),
        (f"class C: A = {ENV}", "getattr(C, 'A')", {}),
        (f"def by(f):\n a = {ENV}\n return lambda: a\n@by\ndef f(): ...", "f()", {}),
        (f"A = {ENV}\nclass C:\n def __neg__(self): return A", "-C()", {}),
        ("", "self.__A", {"more": f"__A: typing.ClassVar = {ENV}"}),
        ("class C:\n A = 0\n @classmethod\n def load(cls): cls.A = 1", "C.A", {}),
        ("class C: pass", "C.A", {"main": f"C.A = decimal.Decimal({ENV})"}),
        ("if sys.argv: A = 1\nelse: A = 2", "A", {}),
        (f"if {ENV}:\n def f(): return 1", "f()", {}),
        (SETTINGS, "settings.fee", {}),
        (SETTINGS + "\n@functools.cache\ndef get(): return Settings()", "get().fee", {}),
        ("get = datetime.datetime.now\nA = get()", "A", {}),
        (
            f"A = {ENV}\nclass C(pydantic.BaseModel): a: str = pydantic.Field(default_factory=lambda: A)",
            "C.model_validate({})",
            {},
        ),
        (f"class C: A = {ENV}", "C.A", {}),
        (f"class C: A = {ENV}", "C().A", {}),
        (f"class C:\n A = {ENV}\n @classmethod\n def f(cls): return cls.A", "C.f()", {}),
        (f"class C(enum.Enum): A = {ENV}", "[*C]", {}),
        (f"class C(pydantic.BaseModel): a: str = {ENV}", "C()", {}),
        (f"A = {ENV}\nclass C(pydantic.BaseModel): a: str = pydantic.Field(default_factory=lambda: A)", "C()", {}),
        (
            f"A = {ENV}\nclass C(pydantic.BaseModel):\n @pydantic.model_validator(mode='after')\n def f(self): A",
            "C()",
            {},
        ),
        (f"A = {ENV}\nclass C(pydantic.BaseModel): a: typing.Annotated[str, pydantic.Field(pattern=A)]", "C()", {}),
        (f"A = {ENV}\ndef f(a=A): return a", "f()", {}),
        (f"A = {ENV}\ndef by(a): return lambda f: lambda: a\n@by(A)\ndef f(): ...", "f()", {}),
        (f"A = {ENV}\nT = []\ndef add(f): T.append(f)\n@add\ndef f(): return A", "T[0]()", {}),
        ("", "self.A", {"more": f"A: typing.ClassVar = {ENV}"}),
        ("", "0", {"more": f"fee: str = {ENV}"}),
        (f"A = {ENV}", "0", {"more": "def wake_at(self): return A\n    def wake(self): ..."}),
        (f"A = {ENV}", "self.show()", {"show": "A"}),
        ("A = 0\ndef start():\n global A\n A = 1", "A", {}),
        ("A = {}", "A", {"main": "def start(): conf.A.update(a=1)"}),
        ("A = {}", "A", {"main": f"alias = A\nalias[1] = {ENV}"}),
        ("A = 0", "conf.A", {"main": f"setattr(conf, 'A', {ENV})"}),
        ("A = 0", "A", {"main": f"import till.state\ntill.state.A = {ENV}"}),
        ("class C: A = 0", "C.A", {"main": f"setattr(C, 'A', {ENV})"}),
        ("class C: pass", "C.A", {"main": f"setattr(C, 'A', {ENV})"}),
    ],
)
def test_a_variable_that_is_no_constant_is_refused(project: Project, conf: str, pay: str, rest: dict[str, str]) -> None:
    said = " ".join(mistakes_in(release(project, conf, pay, **rest)))
    assert "the value as an argument" in said
    assert SECRET not in said


@pytest.mark.parametrize(
    ("conf", "pay"),
    [
        ("D = decimal.Decimal\nA: dict = {k: D(k) * 2 for k in '1 2'.split()}", "A"),
        ("A = re.compile('a', re.I), datetime.timedelta(1), frozenset('ab'), float('inf'), logging.INFO", "A"),
        ("class C(enum.Enum): A = enum.auto()\nA = {C.A: lambda: 1}", "A[C.A]()"),
        ("@dataclasses.dataclass(frozen=True)\nclass C: a: int = 1\ndef f(): return C(2)\nA = f()", "A.a"),
        ("class C:\n A = 1\n B = A + 1\n URL = os.getenv('FEE')", "C.B"),
        ("M = 5\nclass C(pydantic.BaseModel): a: 'typing.Annotated[int, pydantic.Field(le=M)]' = 1", "C().a"),
        ("A = object()\nB = pydantic.TypeAdapter(int)", "A is A, B.validate_python('1')"),
        ("try: from math import nothing as A\nexcept ImportError: A = 1", "A"),
        ("A = pathlib.Path(__file__).with_name('fee.json').read_text()  # paxos: allow", "A"),
        (f"A = {ENV}\nlog = logging.getLogger(A)\ndef f(): log.debug(A)", "f()"),
        ("T = [1]", "T"),
        ("T = {}\ndef by(f):\n T[f.__name__] = 1\n return f\n@by\ndef f(): return 1", "f()"),
    ],
)
def test_what_open_accepts_can_be_frozen(project: Project, conf: str, pay: str) -> None:
    till = release(project, conf, pay, main="def show(a): ...\nif 'T' in dir(): show(T)")
    assert not mistakes_in(till)
    checksum, result = source_of(till).checksum, till().pay()
    freeze(project)
    copy = old(release(project, ""))
    assert (source_of(type(copy)).checksum, copy.pay()) == (checksum, result)


@pytest.mark.parametrize(
    ("conf", "read"),
    [
        (SETTINGS, "settings.fee"),
        ("A = None", "conf.A"),
        ("A = {}\ndef load(): print('start'); A[0] = 1\nload()", "A[0]"),
        ("class C: A = print('start')", "C.A"),
        (SETTINGS + "\n@functools.cache\ndef get(): return print('start') or Settings()", "get().fee"),
    ],
)
def test_a_query_of_a_copy_sees_the_live_settings(
    project: Project, capsys: pytest.CaptureFixture[str], conf: str, read: str
) -> None:
    release(project, conf, show=read)
    freeze(project)
    till = release(project, conf, "1", main=f"{read} = 7\ndef later(): {read} = 8")
    capsys.readouterr()
    assert (copy := old(till)).show() == 7
    sys.modules["till.main"].later()
    assert copy.show() == 8
    assert not capsys.readouterr().out


@pytest.mark.parametrize("conf", ["A = 1", "B = 1\nA = [B]  # paxos: allow", "A = {}  # paxos: allow\nA[0] = 1"])
def test_a_copy_keeps_what_a_release_redefines(project: Project, conf: str) -> None:
    result = release(project, conf, "A")().pay()
    freeze(project)
    assert old(release(project, conf.replace("1", "2"), "A")).pay() == result


CHANCE = """
import random, secrets, time, uuid
@dataclasses.dataclass
class Inner:
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)
    at: datetime.datetime = dataclasses.field(default_factory=datetime.datetime.now)
    salt: bytes = dataclasses.field(default_factory=functools.partial(os.urandom, 8))
class Outer(pydantic.BaseModel):
    inner: Inner = pydantic.Field(default_factory=Inner)
    at: datetime.datetime = pydantic.Field(default_factory=lambda: datetime.datetime.now(datetime.UTC))
    token: str = pydantic.Field(default_factory=secrets.token_hex)
def draw():
    if time.time() < 0: raise PermissionError
    return Outer(), random.random(), secrets.choice("ab"), uuid.uuid4(), datetime.date.today(), list({"a", "b"}), hash("a")
"""


def test_a_command_and_its_copy_may_use_the_clock_and_chance(project: Project) -> None:
    assert not mistakes_in(release(project, CHANCE, "draw()", more="rows: paxos.Table[int, Outer]"))
    freeze(project)
    copy = old(release(project, ""))
    assert copy.pay()[0].inner.id != copy.pay()[0].inner.id


def test_settings_that_a_command_only_logs_are_the_live_ones(project: Project) -> None:
    conf = "class E(enum.Enum): A = 1\nclass BaseSettings: e, fee = E.A, 2\ns = BaseSettings()\ndef f(): print(s.fee)"
    release(project, conf, "f()", "s.fee, s.e is E.A")
    freeze(project)
    assert old(release(project, conf.replace("2", "3"))).show() == (3, True)


INSTRUMENTS = """
REGISTRY = prometheus_client.CollectorRegistry()
CALLS = prometheus_client.Counter("calls", "", registry=REGISTRY)
class More:
    TIME = prometheus_client.Summary("time", "", registry=REGISTRY)
def make_log():
    print("start")
    return logging.getLogger("till")
log, tracer = make_log(), trace.get_tracer(__name__)
log.propagate = True
meter = metrics.get_meter(__name__)
SEEN = meter.create_counter("seen")
@More.TIME.time()
@tracer.start_as_current_span("fee")
def fee():
    with tracer.start_as_current_span("inner") as span:
        span.set_attribute("a", 1)
    return CALLS.inc(), SEEN.add(1), log.warning("paid"), logging.getLogger(__name__).name
"""


@pytest.mark.parametrize(
    ("was", "now", "calls"),
    [("", "", 1), ("CALLS", "PAID", 1), ('"calls", ""', '"calls", "", ["a"]', None)],
)
def test_a_copy_uses_the_live_instruments(
    project: Project, capsys: pytest.CaptureFixture[str], was: str, now: str, calls: int | None
) -> None:
    release(project, INSTRUMENTS, "fee()[-1]")
    freeze(project)
    till = release(project, INSTRUMENTS.replace(was, now))
    capsys.readouterr()
    assert old(till).pay() == "till.conf"
    value = sys.modules["till.conf"].REGISTRY.get_sample_value
    assert (value("calls_total"), value("time_count"), capsys.readouterr().out) == (calls, 1, "")
    assert old(release(project, "")).pay() == "till.conf", "without any of them"


@pytest.mark.proof
def test_earlier_code_gets_a_warning_and_works_as_before(project: Project, capsys: pytest.CaptureFixture[str]) -> None:
    release(project, f"{SETTINGS}\nA = {ENV}", "settings.fee, A")
    shutil.copytree(".", "../old")
    release(project, SETTINGS.replace("fee:", "tax: int = 0\n fee:"), main="settings.fee = 7")
    freeze(project, "--from", "../old")
    assert capsys.readouterr().out.count("is not a constant") == 2
    assert old(project.load("till.main:Till")).pay() == (7, SECRET)


def test_a_copy_that_nobody_needs_is_not_imported(project: Project) -> None:
    for number in "123":
        release(project, "", number)
        freeze(project)
    with pytest.raises(paxos.InvalidValue):
        paxos.Command.decode(sys.modules["till.state"].Till, b"other()")
    assert not [name for name, each in sys.modules.items() if name.startswith(FROZEN) and "till_0001" in each.__file__]


def test_a_node_says_once_that_a_class_has_no_source(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    names: dict[str, Any] = {"paxos": paxos, "__name__": __name__}
    exec("class Cell(paxos.Replicated):\n @paxos.command\n def run(self) -> None: ...", names)
    for folder in "ab":
        paxos.SyncNode.open(tmp_path / folder, node_id=1, cluster=book(1), state_machine=names["Cell"]).close()
    assert caplog.text.count("has no source file") == 1
