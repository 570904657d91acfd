"""The native code that several threads use, under ThreadSanitizer: see the files ``*_threads.pyx``."""

import re
import shutil
from pathlib import Path

import pytest

import tsan

pytestmark = [pytest.mark.tsan, pytest.mark.long]

QUEUES = [
    "paxos/native/engine/_queues.pyx",
    "paxos/native/engine/_pending_proposals.pyx",
    "paxos/native/protocol/_codec.pyx",
    "tests/native/threads/queue_threads.pyx",
]
POOL = [
    "paxos/native/log/_segment_pool.pyx",
    "paxos/native/log/_reserve.pyx",
    "paxos/native/log/_disk.pyx",
    "tests/native/threads/pool_threads.pyx",
]
LOG = [
    "paxos/native/log/_log_thread.pyx",
    "paxos/native/log/_log_writer.pyx",
    "paxos/native/log/_log_format.pyx",
    *POOL[:-1],
    "tests/native/threads/log_threads.pyx",
]


def compiled(modules: list[str], folder: Path) -> list[Path]:
    """The compiled modules, each beside its C file."""
    sources = [tsan.TOP / module for module in (*modules, "paxos/native/_syscalls.pyx")]
    return [tsan.compile_c(source) for source in tsan.translate(sources, folder)]


@pytest.fixture(scope="module")
def objects(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return compiled(QUEUES, tmp_path_factory.mktemp("modules"))


@pytest.fixture(scope="module")
def pool_objects(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return compiled(POOL, tmp_path_factory.mktemp("modules"))


@pytest.fixture(scope="module")
def log_objects(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return compiled(LOG, tmp_path_factory.mktemp("modules"))


def test_no_thread_races_for_the_log(log_objects: list[Path], tmp_path: Path) -> None:
    ran = tsan.run(tsan.link(log_objects, tmp_path / "program"))
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout == "3000 records\n"


def test_no_thread_races_for_the_queues(objects: list[Path], tmp_path: Path) -> None:
    ran = tsan.run(tsan.link(objects, tmp_path / "program"))
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout == "19800 chosen, 200 refused\n"


def test_no_thread_races_for_spare_segments_and_descriptors(pool_objects: list[Path], tmp_path: Path) -> None:
    ran = tsan.run(tsan.link(pool_objects, tmp_path / "program"))
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout == "150 segments\n"


def without_mutex(source: Path, function: str, lock: str, folder: Path) -> Path:
    """Compiles a module again. One function no longer locks the mutex. ``lock`` matches its calls, without "un"."""
    text = source.with_suffix(".c").read_text()
    body = re.search(rf"^[^\n;=]*_{function}\([^;{{]*\) \{{\n.*?^\}}", text, re.MULTILINE | re.DOTALL)
    assert body is not None
    unlocked, count = re.subn(lock, "", body[0])
    assert count == 2
    mutant = folder / "mutant.c"
    mutant.write_text(text[: body.start()] + unlocked + text[body.end() :])
    return tsan.compile_c(mutant)


def race_in(objects: list[Path], folder: Path) -> str:
    """Returns the report about the first race. On a busy machine, the sanitizer misses some races in half of the runs."""
    program = tsan.link(objects, folder / "program")
    for attempt in range(40):
        (empty := folder / str(attempt)).mkdir()
        if (ran := tsan.run(Path(shutil.copy(program, empty)))).returncode:
            break
    assert "ThreadSanitizer: data race" in ran.stderr
    return ran.stderr


# A call of the engine's thread, a call that takes events from a queue, and a call that only reads.
@pytest.mark.parametrize("function", ["queues_publish", "queues_pop", "queues_status"])
def test_a_call_without_the_mutex_is_found(function: str, objects: list[Path], tmp_path: Path) -> None:
    mutant = without_mutex(objects[0], function, r"__pyx_f_\w+_(un)?lock\(__pyx_v_d\);", tmp_path)
    assert function in race_in([mutant, *objects[1:]], tmp_path)


@pytest.mark.parametrize(("module", "function"), [(0, "pool_full"), (0, "pool_grow"), (1, "reserve_returned")])
def test_a_use_of_the_pool_without_its_mutex_is_found(
    module: int, function: str, pool_objects: list[Path], tmp_path: Path
) -> None:
    lock = r"\(void\)\(pthread_mutex_(un)?lock\([^;]*\)\);"
    mutant = without_mutex(pool_objects[module], function, lock, tmp_path)
    # The report names no functions, because the sanitizer has no descriptor left to look them up.
    assert race_in([mutant, *pool_objects[:module], *pool_objects[module + 1 :]], tmp_path)


@pytest.mark.parametrize("function", ["log_thread_is_idle", "_set_flag"])
def test_a_use_of_the_log_thread_without_its_mutex_is_found(
    function: str, log_objects: list[Path], tmp_path: Path
) -> None:
    mutant = without_mutex(log_objects[0], function, r"\(void\)\(pthread_mutex_(un)?lock\([^;]*\)\);", tmp_path)
    # The report may lack the stack of the earlier access, so it need not name this function.
    assert "11_log_thread_" in race_in([mutant, *log_objects[1:]], tmp_path)
