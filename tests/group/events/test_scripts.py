"""A client finds the class of an event, although its process has several classes with that name."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import paxos
from paxos.typed import events
from sources import TOP

SCRIPT = """
import multiprocessing
import paxos
from paxos.typed.events import loaded_class

class Seats(paxos.Replicated):
    pass

def work():
    import service  # as uvicorn does
    print(loaded_class([("__main__", "Seats")]) is service.Seats)

if __name__ == "__main__":
    assert loaded_class([("__main__", "Seats")]) is Seats
    worker = multiprocessing.get_context("spawn").Process(target=work)
    worker.start()
    worker.join()
    work()
"""


@pytest.mark.processes
def test_a_script_that_is_imported_again_gives_the_imported_classes(tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(SCRIPT)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([os.environ.get("PYTHONPATH") or str(TOP), str(TOP)])}
    run = subprocess.run(
        [sys.executable, "service.py"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
    )
    assert run.stdout.split() == ["True", "True"], run.stderr


@pytest.mark.parametrize(
    ("modules", "at_node", "found"),
    [
        ("a b", "b", 1),
        ("a", "b", 0),
        ("a b", "c", "several classes"),
        ("a b", "__main__", "several classes"),
        ("a __main__", "a", 0),
        ("a __main__", "c", 1),
        ("a __mp_main__", "__main__", "several classes"),
        ("a __main__", "__main__", 1),
        ("script __main__", "__main__", 0),
        ("a a", "a", 1),
        ("unloaded", "a", 0),
        ("", "a", "has not loaded the class Sub"),
    ],
)
def test_the_module_decides_between_classes_of_one_name(
    monkeypatch: pytest.MonkeyPatch, modules: str, at_node: str, found: int | str
) -> None:
    classes = [type("Twin", (paxos.Replicated,), {"__module__": module}) for module in modules.split()]
    file = "script.py" if "script" in modules else None
    loaded = {cls.__module__: SimpleNamespace(Twin=cls, __file__=file) for cls in classes if modules != "unloaded"}
    monkeypatch.setattr(events, "sys", SimpleNamespace(modules=loaded))
    monkeypatch.setattr(events, "subclasses", lambda _: [*classes, type("Sub", (), {})])
    names = [(at_node, "Sub"), (at_node, "Twin")]
    if isinstance(found, str):
        with pytest.raises(TypeError, match=found):
            events.loaded_class(names)
    else:
        assert events.loaded_class(names) is classes[found]
        assert [name for _, name in events.names_of(classes[found])] == ["Twin", "Replicated"]
