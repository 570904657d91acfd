"""``.ci/run`` in a small tree, with steps that only note their names."""

import signal
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from ci import running, steps
from ci.__main__ import CHECK_SECONDS, PROGRESS, main
from ci.steps import Step

CHECK = ["test", "lint", "newest", "wheel"]
NIGHTLY = ["cross", "fuzz", "pages"]
#: The clock of a run is the size of the file "clock".
HANG = f"echo $$ >pid; head -c {CHECK_SECONDS} /dev/zero >clock; exec sleep 600"


def step(name: str) -> Step:
    """The step also runs the file with its name, if there is one."""
    return Step(name, f"echo {name} >>ran; [ ! -e {name} ] || . ./{name}")


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / steps.TEST_OUTPUT).parent.mkdir()
    (tmp_path / steps.TEST_OUTPUT).write_text("first\nlast\n")
    (tmp_path / "clock").touch()
    test, lint, *last = check = [step(name) for name in CHECK]
    nightly = [step(name) for name in NIGHTLY]
    lists = {"FIRST": [test], "BACKGROUND": [lint], "FOREGROUND": [], "LAST": last, "CHECK": check, "NIGHTLY": nightly}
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


def test_each_check_runs_the_same_steps_and_ends_with_the_summary_of_the_tests(
    top: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert ran(top) == ran(top) == CHECK
    assert capfd.readouterr().out.endswith("all steps passed in 0 s\nlast\n")


@pytest.mark.parametrize("name", CHECK)
def test_a_failure_is_named_at_the_end(top: Path, capfd: pytest.CaptureFixture[str], name: str) -> None:
    script = 'echo its output; echo its reason >"$FAILED_TESTS"; false | true'
    assert ran(top, status=1, **{name: script}) == CHECK
    output = capfd.readouterr().out
    assert f"its output\n-- {name}: FAILED" in output
    assert output.endswith(f"its reason\nFAILED after 0 s. Repeat the failed steps with: .ci/run {name}\n")


def test_a_step_that_the_machine_does_not_allow_is_named(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    ran(top, wheel='echo it needs root >"$NOT_RUN"')
    assert capfd.readouterr().out.endswith("it needs root\nall other steps passed in 0 s\nlast\n")


@pytest.mark.parametrize("script", [HANG, f"trap '' INT; {HANG}"], ids=["hangs", "ignores Ctrl-C"])
def test_a_check_fails_at_its_limit(
    top: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], script: str
) -> None:
    monkeypatch.setattr(running, "GRACE_SECONDS", 0.05)
    assert ran(top, status=1, newest=script)[-1] == "newest"
    assert not psutil.pid_exists(int((top / "pid").read_text()))
    assert capfd.readouterr().out.endswith(".ci/run newest wheel\n")


@pytest.mark.parametrize("name", ["INT", "TERM"])
def test_nightly_continues_until_all_steps_have_passed(top: Path, name: str) -> None:
    interrupted = f"trap 'touch cleaned; exit' INT; kill -{name} $PPID; while sleep 0.01; do :; done"
    assert ran(top, "nightly", status=130, fuzz=interrupted) == ["cross", "fuzz"]
    assert (top / "cleaned").exists()
    assert ran(top, "nightly", status=1, fuzz="false") == ["fuzz", "pages"]
    assert ran(top, "nightly") == ["fuzz"]
    assert not (top / PROGRESS).exists()
    assert ran(top, "nightly") == NIGHTLY


def test_ctrl_c_fails_no_step_and_begins_no_other(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert ran(top, status=130, test="trap exit INT; kill -INT $PPID; while sleep 0.01; do :; done") == ["test"]
    assert "FAILED" not in capfd.readouterr().out


def test_steps_are_chosen_by_their_names(top: Path, capfd: pytest.CaptureFixture[str]) -> None:
    steps.NIGHTLY += [step("long-tests-1"), step("long-tests-12"), step("long-tests-large")]
    assert ran(top, "long-tests-1", "lint", "long-tests") == ["long-tests-1", "lint", "long-tests-12"]
    assert ran(top, "list") == []
    assert ["nightly", "cross"] in [line.split()[:2] for line in capfd.readouterr().out.splitlines()]
    with pytest.raises(SystemExit):
        ran(top, "lint", "long")
    assert "there is no step 'long'" in capfd.readouterr().err
    assert (top / "ran").read_text() == ""


def test_no_variable_narrows_a_step(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TESTS", "PYTEST_ADDOPTS", "MAKEFLAGS", "PYTHON"):
        monkeypatch.setenv(name, name)
    assert ran(top, "cross", cross="echo $TESTS $PYTEST_ADDOPTS $MAKEFLAGS $PYTHON >ran") == ["PYTHON"]
