"""``.ci/run`` in a small tree, with steps that only note their names."""

import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from ci import running, steps
from ci.__main__ import BASE, CHECK_SECONDS, PROGRESS, main, sliced
from ci.choosing import SLICE_SECONDS
from ci.steps import Step

pytestmark = pytest.mark.slow

ALWAYS = ["test", "lint", "wheel"]
#: The clock of a run is the size of the file "clock".
HANG = f"echo $$ >pid; head -c {CHECK_SECONDS} /dev/zero >clock; exec sleep 600"


def step(name: str, seconds: float = 1000, sources: tuple[str, ...] = ()) -> Step:
    """The step also runs the file with its name, if there is one."""
    return Step(name, seconds, f"echo {name} >>ran; [ ! -e {name} ] || . ./{name}", sources)


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name in ("paxos/a.pyx", "paxos/b.py", steps.TEST_OUTPUT):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("first\nlast\n")
    (tmp_path / "clock").touch()
    test, lint, wheel = always = [step(name) for name in ALWAYS]
    long = [step("cross", sources=("paxos/*.pyx",)), step("newest", sources=("paxos/*.py",)), step("pages")]
    lists = {"FIRST": [test], "BACKGROUND": [lint], "FOREGROUND": [], "WHEEL": wheel, "ALWAYS": always, "LONG": long}
    for name, value in lists.items():
        monkeypatch.setattr(steps, name, value)
    clock = SimpleNamespace(monotonic=lambda: (tmp_path / "clock").stat().st_size, sleep=running.time.sleep)
    monkeypatch.setattr(running, "time", clock)
    monkeypatch.setattr(running, "POLL_SECONDS", 0.002)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield tmp_path
    for number, handler in handlers.items():
        signal.signal(number, handler)


def ran(top: Path, *words: str, status: int = 0, **scripts: str) -> list[str]:
    """Returns the steps that have begun. ``scripts`` says what some of them do in this run."""
    for name, text in {"ran": "", "clock": "", **scripts}.items():
        (top / name).write_text(text)
    assert main(top, words) == status
    for name in scripts:
        (top / name).unlink()
    return (top / "ran").read_text().split()


@pytest.mark.parametrize("change", ["echo >>paxos/a.pyx", "touch paxos/c.pyx", "mv paxos/{a,c}.pyx", "rm paxos/a.pyx"])
def test_a_long_step_runs_once_after_a_change_of_its_sources(top: Path, change: str) -> None:
    assert ran(top, newest=change) == [*ALWAYS, "cross", "newest"]
    assert ran(top) == [*ALWAYS, "cross"]
    assert ran(top) == ALWAYS


def test_an_edit_during_a_step_moves_no_base(top: Path) -> None:
    ran(top, "cross", cross="echo >>paxos/a.pyx")
    assert not (top / BASE).exists()


def test_a_new_command_or_a_corrupt_base_counts_as_a_change(top: Path) -> None:
    ran(top, "changed")
    steps.LONG[0] = replace(steps.LONG[0], command=steps.LONG[0].command + "; true")
    assert ran(top, "changed") == ["cross"]
    (top / BASE).write_text("cross\n<<<<<<< HEAD\n")
    assert ran(top, "changed") == ["cross", "newest"]


@pytest.mark.parametrize("name", [*ALWAYS, "cross"])
def test_a_failure_is_named_at_the_end_and_moves_no_base(
    top: Path, capfd: pytest.CaptureFixture[str], name: str
) -> None:
    script = 'echo its output; echo its reason >"$FAILED_TESTS"; false | true'
    assert ran(top, status=1, **{name: script}) == [*ALWAYS, "cross", "newest"]
    output = capfd.readouterr().out
    assert f"its output\n-- {name}: FAILED" in output
    assert output.endswith(f"its reason\nFAILED after 0 s. Repeat the failed steps with: .ci/run {name}\n")
    assert ran(top, "changed") == (["cross"] if name == "cross" else [])


def test_a_step_that_the_machine_does_not_allow_has_not_passed(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    ran(top, cross='echo it needs root >"$NOT_RUN"')
    assert capfd.readouterr().out.endswith("it needs root\nall other steps passed in 0 s\nlast\n")
    assert ran(top, "changed") == ["cross"]


def test_a_step_that_does_not_fit_is_named_and_stays_due(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert ran(top, cross="head -c 3000 /dev/zero >clock") == [*ALWAYS, "cross"]
    assert "Run them with: .ci/run newest\nall other steps passed in 3000 s" in capfd.readouterr().out
    assert ran(top) == [*ALWAYS, "newest"]


@pytest.mark.parametrize(
    ("name", "seconds", "script", "status"),
    [
        ("cross", 1000, HANG, 0),
        ("cross", 1000, f"trap '' INT; {HANG}", 0),
        ("cross", 100, HANG, 1),
        ("cross", 1000, f'echo a test >"$FAILED_TESTS"; {HANG}', 1),
        ("wheel", 1000, HANG, 1),
    ],
    ids=["late", "deaf", "hangs", "has failed tests", "must run"],
)
def test_a_check_ends_at_its_limit(
    top: Path, monkeypatch: pytest.MonkeyPatch, name: str, seconds: int, script: str, status: int
) -> None:
    monkeypatch.setattr(running, "GRACE_SECONDS", 0.05)
    steps.LONG[0] = replace(steps.LONG[0], seconds=seconds)
    assert ran(top, status=status, **{name: script})[-1] == name
    assert not psutil.pid_exists(int((top / "pid").read_text()))
    assert ran(top, "changed") == ["cross", "newest"]


@pytest.mark.parametrize("name", ["INT", "TERM"])
def test_nightly_continues_until_all_steps_have_passed(top: Path, name: str) -> None:
    interrupted = f"trap 'touch cleaned; exit' INT; kill -{name} $PPID; while sleep 0.01; do :; done"
    assert ran(top, "nightly", status=130, newest=interrupted) == ["cross", "newest"]
    assert (top / "cleaned").exists()
    assert ran(top, "nightly", status=1, newest="false") == ["newest", "pages"]
    (top / "paxos/b.py").write_text("the repair")
    assert ran(top, "nightly") == ["newest"]
    assert not (top / PROGRESS).exists()
    assert ran(top, "changed") == []
    assert ran(top, "nightly") == ["cross", "newest", "pages"]


def test_ctrl_c_fails_no_step_and_begins_no_other(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert ran(top, status=130, test="trap exit INT; kill -INT $PPID; while sleep 0.01; do :; done") == ["test"]
    assert "FAILED" not in capfd.readouterr().out


def test_only_the_code_chooses_the_slice(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    steps.LONG[:] = [step(f"long-tests-{number}", SLICE_SECONDS / 3) for number in range(30)]
    drawn = ran(top)[len(ALWAYS) :]
    assert len(drawn) == 3
    assert f"to repeat the slice: .ci/run {' '.join(drawn)}\n" in capfd.readouterr().out
    for name in ("paxos/a.so", "paxos/b.pyc", "README.md"):
        (top / name).touch()
    assert ran(top, "slice") == ran(top, *drawn) == drawn
    (top / "paxos/b.py").write_text("other")
    assert [each.name for each in sliced(top)] != drawn


def test_steps_are_chosen_by_their_names(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    steps.LONG += [step("long-tests-1"), step("long-tests-12"), step("long-tests-large")]
    assert ran(top, "long-tests-1", "lint", "long-tests") == ["long-tests-1", "lint", "long-tests-12"]
    assert not (top / BASE).exists()
    assert ran(top, "list") == []
    assert ["cross", "changed", "16.7"] in [line.split()[:3] for line in capfd.readouterr().out.splitlines()]
    with pytest.raises(SystemExit):
        ran(top, "lint", "long")
    assert "there is no step 'long'" in capfd.readouterr().err
    assert (top / "ran").read_text() == ""


def test_no_variable_narrows_a_step(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TESTS", "PYTEST_ADDOPTS", "MAKEFLAGS", "PYTHON"):
        monkeypatch.setenv(name, name)
    assert ran(top, "cross", cross="echo $TESTS $PYTEST_ADDOPTS $MAKEFLAGS $PYTHON >ran") == ["PYTHON"]
