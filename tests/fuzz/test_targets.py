"""CI does not run ``make fuzz ARGS=--planted``. These tests keep its bugs, and the nightly targets, up to date."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import pytest

from fuzz import backups, connections, costs, typed
from fuzz.targets import TARGETS
from mutation.mutating import PACKAGE, extent, without_comments
from paxos.remote.server.server import _Connection
from paxos.typed.tables.row_codec import RowCodec


@pytest.mark.parametrize("name", TARGETS)
def test_the_planted_bug_of_a_target_fits_the_sources(name: str) -> None:
    place, old, _ = TARGETS[name].bug
    file, function = place.split(":")
    text = without_comments((PACKAGE / file).read_text())
    assert (text[slice(*extent(text, function))] if function else text).count(old) == 1
    assert all(any(PACKAGE.glob(f"{pattern}.py*")) for pattern in TARGETS[name].modules), "a module was renamed"


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "reply"),
    [("serve", b"cluster_token"), ("redis", b"+QUEUED"), ("metrics", b"200 OK"), ("peers", b"127.0.0.1:")],
)
def test_the_seeds_of_a_port_get_past_its_door(name: str, reply: bytes) -> None:
    with closing(connections.TARGETS[name]) as port:
        port.prepare()
        assert reply in b"".join(map(port, TARGETS[name].seeds()[:20]))


@pytest.mark.long
def test_the_seeds_of_backups_are_valid() -> None:
    for data in TARGETS["backups"].seeds():
        backups.load(backups.sealed(data) if backups.GROUP in data else data)


@pytest.mark.long
def test_the_seeds_of_typed_classes_reach_hidden_values(monkeypatch: pytest.MonkeyPatch) -> None:
    kept, keep = [], RowCodec.keep_hidden
    monkeypatch.setattr(RowCodec, "keep_hidden", lambda *given: kept.append(keep(*given)) or kept[-1])
    for name, target in typed.TARGETS.items():
        for data in TARGETS[name].seeds():
            target(data)
    assert kept


@pytest.mark.parametrize(("seconds", "growth", "text"), [(9, 0, "took 9.0 s"), (0, 40 << 20, "took 40 MiB")])
def test_only_a_large_input_may_be_expensive(
    seconds: int, growth: int, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(costs, "time", SimpleNamespace(process_time=itertools.count(0, seconds).__next__))
    run = costs.with_cost_check(len, SimpleNamespace(begin=int, growth=lambda: growth), large=False)
    run(bytes(costs.LARGE_BYTES))
    with pytest.raises(AssertionError, match=text):
        run(b"short")


@pytest.mark.long
def test_a_pipeline_is_not_counted_again_for_each_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a megabyte of short calls would keep the applying thread busy for seconds."""
    counted, count = [], _Connection._report_bytes
    monkeypatch.setattr(_Connection, "_report_bytes", lambda self: (counted.append(len(self._todo)), count(self)))
    with closing(connections.Serve()) as port:
        port.prepare()
        said = port.run(port.talk(b"AUTH u password\n" + b"PING\n" * 2000 + b"END\n", stays=True))
    assert said.count(b"PONG") == 2000
    assert sum(counted) < 20_000
