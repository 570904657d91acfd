"""The line for a slow call names the part in which a delay was injected. All delays are simulated, so timing decides nothing."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec
import pytest

import paxos
from paxos.cli import status
from paxos.group.calls.slow_calls import PARTS, SlowCall, Slowness
from paxos.node.status.overview import take_overview
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

DELAY = 0.25
NS = int(DELAY * 1e9)
#: Lets time pass at the node that the test watches.
STALL: list[Callable[[object], None]] = []


@pytest.fixture(autouse=True)
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.group.calls.slow_calls.RECENT_NS", 6 * 10**9)


class Bank(paxos.Replicated):
    total: int = 0

    @paxos.command
    def deposit(self, amount: int) -> None:
        self.total += amount

    @paxos.command
    def audit(self, secret: str) -> None:
        STALL[0](self)

    @paxos.query
    def balance(self) -> int:
        return self.total

    @paxos.query
    def report(self, secret: str) -> None:
        STALL[0](self)


class OnThread(paxos.StateMachine):
    own_thread = True

    def apply(self, instance: int, value: bytes) -> None:
        if value:
            STALL[0](self)

    deposit = staticmethod(lambda amount: b"")


class Scene:
    """A cluster whose node ``at`` gets the calls."""

    def __init__(self, sim: SimCluster, at: int, group: str, bank: type[Bank]) -> None:
        self.bank = bank
        self.sim, self.world, self.at, self.index, self.name = sim, sim.cluster.world, at, at - 1, group
        self.runtime = sim.node(at)._local.runtime
        self.group: Any = sim.node(at)
        STALL[:] = [self._stall]

    def _stall(self, machine: object) -> None:
        if isinstance(machine, Bank) or machine is self.sim.machine(self.at):  # only one node runs a typed call
            self.world.clock(self.index, jump=NS)

    def recent(self) -> Slowness:
        return self.runtime.slow.recent()

    async def rest(self) -> None:
        """Waits until the node has forgotten all slow calls. A fast call does not count."""
        await self.sim.sleep(6)
        await self.group.execute(self.bank.deposit(1))
        second = self.runtime.hangs._round
        while self.runtime.hangs._round == second:  # only the regular work forgets slow calls
            await self.sim.sleep(0.1)
        assert self.recent() == Slowness()

    def blames(self, part: str, kind: str = "write") -> SlowCall:
        """Returns the newest slow call. All its parts are known, and only ``part`` is long."""
        call = self.recent().calls[0]
        times = {name: took for name, took in call.parts.items() if took is not None}
        assert (call.kind, call.group, call.failed, tuple(times)) == (kind, self.name, False, tuple(PARTS)), call
        assert [name for name, took in times.items() if took > DELAY / 4] == [part], call
        assert sum(times.values()) == pytest.approx(call.seconds), call
        return call


def play(
    story: Callable[[Scene], Awaitable[None]],
    bank: type[Bank] = Bank,
    way: str = "leader",
    limit: float = 0.2,
    context: Any = None,
) -> None:
    async def main() -> None:
        leader = (await sim.node(1).status()).leader_id
        scene = Scene(sim, leader % 3 + 1 if way == "follower" else leader, "tenant" if way == "named" else "", bank)
        if way == "named":
            scene.group = await scene.group.create_group("tenant", kind="bank")
            await scene.group.wait_ready()
            await sim.sleep(3)
            scene = Scene(sim, (await scene.group.status()).leader_id, "tenant", bank)
            scene.group = scene.group.group("tenant")
        if way == "client":
            scene.group = await sim.connect(scene.at)
        await scene.group.execute(bank.deposit(1))
        await scene.rest()  # the start may have been slow
        await story(scene)

    options: Any = {
        "slow_call": limit,
        "context": context,
        "election_timeout": 10,
        "tuning": paxos.Tuning(heartbeat=2, window=8, batch_bytes=4096),
    }
    with SimCluster(bank, kinds={"bank": bank}, seed=1, limit=1000, **options) as sim:
        sim.run(main())


WAYS = [(Bank, "leader"), (Bank, "follower"), (Bank, "named"), (Bank, "client")]


@pytest.mark.parametrize(("bank", "way"), WAYS)
def test_each_delay_is_blamed_on_its_part(bank: type[Bank], way: str) -> None:
    async def story(s: Scene) -> None:
        for key in (None, "key"):
            await s.group.execute(bank.audit("hidden"), key=key)
            if way == "follower":
                assert s.blames("other nodes").command is None
            else:
                command = s.blames("apply").command
                assert command is not None
                assert (command.group, command.name, command.calls) == (s.name, f"{bank.__name__}.audit", 1)
            await s.rest()

        await s.group.read(bank.report("hidden"))
        assert f"{bank.__name__}.report" in str(s.blames("apply", "read"))
        assert "hidden" not in repr(s.recent())
        await s.rest()

        for call, kind in [
            (lambda: s.group.execute(bank.deposit(1)), "write"),
            (lambda: s.group.read(bank.balance()), "read"),
        ]:
            s.world.network(delay=(NS // 2, NS // 2))
            await call()
            assert s.blames("other nodes", kind).command is None
            s.world.network(delay=(1000, 1000))
            await s.rest()

            waiting = asyncio.ensure_future(call())
            group = s.runtime.groups.get(s.name) if s.name else s.runtime.first
            while not (group.proposals.waiting or group.reads.waiting):  # a paused node would not read a client's call
                await asyncio.sleep(0)
            s.world.pause_python(s.index, True)
            await s.sim.sleep(0.005)
            assert not waiting.done()
            s.world.clock(s.index, jump=NS)
            s.world.pause_python(s.index, False)
            await waiting
            s.blames("event loop", kind)
            await s.rest()

        s.world.disk(s.index, hang=NS)
        await s.group.execute(bank.deposit(1))
        s.blames("log write")

    play(story, bank, way)


def test_a_call_behind_a_slow_command_names_that_command() -> None:
    async def story(s: Scene) -> None:
        s.world.pause_python(s.index, True)  # so both requests arrive together
        elsewhere = asyncio.ensure_future(s.sim.node(s.at % 3 + 1).propose(Bank.audit("x")))
        await s.sim.sleep(0.02)
        waiting = asyncio.ensure_future(s.group.execute(Bank.deposit(1)))
        await s.sim.sleep(0.02)
        s.world.pause_python(s.index, False)
        await asyncio.gather(elsewhere, waiting)
        assert "Bank.audit in the main state machine took 0.250 s" in str(s.blames("queue"))

    play(story)


def test_a_slow_value_on_its_own_thread_is_blamed() -> None:
    async def story(s: Scene) -> None:
        await s.group.execute(b"slow")
        assert "apply in the main state machine took 0.250 s" in str(s.blames("apply"))

    machine: Any = OnThread
    play(story, machine)


def test_the_wait_for_the_rest_of_a_batch_counts() -> None:
    async def story(s: Scene) -> None:
        await asyncio.gather(*[s.group.execute(Bank.deposit(1)) for _ in range(3)])  # so the next calls are gathered
        calls = [asyncio.ensure_future(s.group.execute(Bank.deposit(1))) for _ in range(3)]
        await asyncio.sleep(0)  # the calls are in a batch, which a later callback sends
        s.world.clock(s.index, jump=NS)
        await asyncio.gather(*calls)
        s.blames("event loop")

    play(story)


def test_only_the_rest_of_a_long_write_counts() -> None:
    async def story(s: Scene) -> None:
        s.world.disk(s.index, hang=4 * NS)
        elsewhere = asyncio.ensure_future(s.sim.node(s.at % 3 + 1).execute(Bank.deposit(1)))
        await s.sim.sleep(3.9 * DELAY)
        s.world.network(delay=(NS, NS))
        await s.group.execute(Bank.deposit(1))
        s.blames("other nodes")
        await elsewhere

    play(story)


def test_a_failed_call_says_what_is_unknown() -> None:
    async def story(s: Scene) -> None:
        s.sim.partition([s.at], [node for node in (1, 2, 3) if node != s.at])
        with suppress(paxos.OutcomeUnknown):
            await s.group.execute(Bank.deposit(1), timeout=0.01)
        assert s.recent() == Slowness(), "a call that fails fast is not slow"
        for kind, call in [("write", Bank.deposit(1)), ("read", Bank.balance())]:
            with suppress(paxos.OutcomeUnknown, paxos.NotAvailable):
                await (s.group.execute if kind == "write" else s.group.read)(call, timeout=1 if kind == "write" else 5)
            slow = s.recent().calls[0]
            assert (slow.kind, slow.failed, round(slow.seconds)) == (kind, True, 1 if kind == "write" else 5)
            assert str(slow).endswith("other nodes unknown, event loop unknown, apply unknown")

    play(story)


@pytest.mark.parametrize("at_client", [False, True])
def test_the_line_has_the_context_of_its_call(caplog: pytest.LogCaptureFixture, at_client: bool) -> None:
    def context() -> dict[str, str]:
        return {"trace": "first\nsecond", "long": "x" * 9000}

    async def story(s: Scene) -> None:
        group = await s.sim.connect(s.at, context=context) if at_client else s.group
        for call in (
            lambda: group.execute(Bank.audit("x")),
            lambda: group.execute(Bank.audit("x"), key="key"),
            lambda: group.execute_many([Bank.deposit(1)] * 500 + [Bank.audit("x")]),
            lambda: group.read(Bank.report("x")),
        ):
            caplog.clear()
            with caplog.at_level(logging.WARNING, "paxos"):
                await call()
            (line,) = [line for line in caplog.messages if "a slow" in line]
            assert (r"{'trace': 'first\nsecond', 'long': 'xx" in line, len(line) < 1000) == (True, True)
            assert "second'" not in repr(s.recent())
            await s.rest()

    play(story, context=None if at_client else context)


def test_lines_have_a_bounded_rate_and_other_nodes_show_them(caplog: pytest.LogCaptureFixture) -> None:
    async def story(s: Scene) -> None:
        with caplog.at_level(logging.WARNING, "paxos"):
            for _ in range(5):
                await s.group.execute(Bank.audit("x"))
            # More than twice as slow. A slow call ends its write set, so only the last one takes time.
            delays = iter([0, 0, 3 * NS])
            STALL[:] = [lambda machine: s.world.clock(s.index, jump=next(delays))]
            await s.group.propose_many([Bank.deposit(1), *[Bank.audit("x")] * 3, Bank.deposit(1)])
        lines = [line for line in caplog.messages if "slow" in line]
        assert [line.startswith(f"node {s.at}: a slow write in group 'tenant' took 0.") for line in lines] == [True] * 2
        assert lines[1].endswith("apply 0.750 s; Bank.audit in group 'tenant' took 0.750 s for 3 calls")
        assert s.runtime.slow.meter.commands()["Bank.audit"] == (8, pytest.approx(8 * DELAY), 0)
        assert s.runtime.slow.meter.commands()["Bank.deposit"] == (4, 0, 0)
        elsewhere = s.sim.node(s.at % 3 + 1)._local.runtime
        take_overview(elsewhere, 0)
        await s.sim.sleep(0.1)
        overview = take_overview(elsewhere, 0)
        assert overview is not None
        assert overview.slow[0].text == f"node {s.at}: Bank.audit in group 'tenant' took 0.750 s for 3 calls"
        assert "a slow write in group 'tenant' took 0.75" in overview.slow[1].text
        shown = "\n".join(status._lines(msgspec.to_builtins(overview), every=False))
        assert f"{overview.slow[0].text}\n{overview.slow[1].text}\n" in shown
        assert "what to do: Make the command faster" in shown
        await s.rest()

    play(story, way="named")


def test_the_limit_0_turns_it_off() -> None:
    async def story(s: Scene) -> None:
        await s.group.execute(Bank.audit("x"))
        assert s.recent() == Slowness()

    play(story, limit=0)


class ChatBank(Bank):
    chats: paxos.Table[str, list[bytes]]
    due: float | None = None

    @paxos.command
    def post(self, chat: str, size: int, stall: bool) -> None:
        self.chats.setdefault(chat, []).append(bytes(size))
        if stall:
            STALL[0](self)

    @paxos.command
    def open_many(self) -> None:
        assert self.chats["hidden"]
        self.chats.update((str(number), []) for number in range(1500))
        STALL[0](self)

    @paxos.command
    def remind(self) -> None:
        self.due = self.paxos.steady

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.due = None
        self.chats["hidden"].append(b"")


@pytest.mark.parametrize(("bank", "way"), [(ChatBank, "leader"), (ChatBank, "named")])
def test_the_line_names_the_table_of_a_very_large_row(bank: type[ChatBank], way: str) -> None:
    async def story(s: Scene) -> None:
        await s.group.execute_many([bank.post("hidden", 200_000, False), bank.audit("")])
        assert " row " not in str(s.blames("apply")), "only another command has used it"
        await s.rest()
        await s.group.execute(bank.remind())
        await s.sim.sleep(1)
        await s.group.execute(bank.post("small", 90_000, True))
        assert " row " not in str(s.blames("apply")), "only wake() has used it"
        await s.rest()
        await s.group.execute_many([bank.post("hidden", 1, True), bank.post("small", 20_000, False), bank.deposit(1)])
        line = str(s.blames("apply"))
        assert "used a row of 200,0" in line
        assert f"bytes in {bank.__name__}.chats (split such a row: give the table a key of two parts)" in line
        assert "hidden" not in line
        assert msgspec.json.decode(msgspec.json.encode(s.recent()), type=Slowness) == s.recent()
        await s.rest()
        await s.group.execute(bank.open_many())
        assert "used a row of 200,0" in str(s.blames("apply")), "although the command has released it"

    play(story, bank, way)
