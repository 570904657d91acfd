"""The faults, the procedures of an operator, and a round of them.

Each is a generator. A fault lasts while it yields, and ``Life.heal`` starts what it leaves dead. A procedure yields when it is
half done, so the faults of its round hit it there.
"""

import contextlib
import os
import random
import shutil
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import paxos
import shim
from end_to_end.faults.history import LONG_CALLS
from end_to_end.faults.life import Life
from end_to_end.faults.machines import DEADLINE, GROUPS, PLACED, ROLES, Machine, end, group_of, kill
from paxos.sql.protocol import PAGE_BYTES

Victims = Sequence[Machine]
#: These callers need no machine but their own, and a majority.
LOCAL = ("sqlite3", "Redis", "objects at a node", "tables at a node")


def wait_for_a_commit(life: Life, victims: Victims) -> None:
    """Waits a little for a moment at which a caller of the victims commits, and so has the write lock."""
    names, give_up = {name for machine in victims for name in machine.names.values()}, time.monotonic() + 0.5
    while time.monotonic() < give_up:
        life.history.read()
        newest = zip(range(10), reversed(life.history.calls.values()), strict=False)
        if any(call.model == "sql" and not call.ended and call.process in names for _, call in newest):
            return
        time.sleep(0.01)


def killing(life: Life, victims: Victims, **which: bool) -> Iterator[None]:
    wait_for_a_commit(life, victims)
    kill(victims, **which)
    yield


def pause(life: Life, victims: Victims, **which: bool) -> Iterator[None]:
    wait_for_a_commit(life, victims)
    processes = [process for machine in victims for process in machine.processes(**which)]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    yield
    for process in processes:
        process.send_signal(signal.SIGCONT)


def partition(
    life: Life, victims: Victims, *, out: bool = True, back: bool = True, most: int | None = None
) -> Iterator[None]:
    links = [(one.id, other.id) for one in victims for other in life.machines if other is not one]
    links = life.choose.sample(links, len(links))[:most]
    life.cluster.network.cut_all(links * out + [link[::-1] for link in links] * back)
    yield
    life.cluster.network.heal()


def split(life: Life, victims: Victims) -> Iterator[None]:
    """The victims wake up from a pause on their own side, where nobody tells them of a new leader."""
    life.cluster.network.split([one.id for one in victims], [one.id for one in life.machines if one not in victims])
    yield from pause(life, victims, callers=False)
    time.sleep(1)
    life.cluster.network.heal()


def power_loss(life: Life, victims: Victims) -> Iterator[None]:
    wait_for_a_commit(life, victims)
    kill(victims, callers=True)
    for machine in victims:
        seed = None if life.cluster.lie else life.choose.choice([None, life.choose.randrange(1 << 32)])
        life.counts["other"]["writes that a power loss undid"] += shim.power_loss(
            machine.data, machine.state, seed
        ).undone
    yield


def full_disk(life: Life, victims: Victims) -> Iterator[None]:
    for machine in victims:
        machine.full.touch()
    time.sleep(1)  # only some writes need room
    yield
    for machine in victims:
        machine.full.unlink()


def lost_disk(life: Life, victims: Victims) -> Iterator[None]:
    """The callers of the machine live on, and still have the old files open."""
    kill(victims)
    with contextlib.contextmanager(pause)(life, victims):
        for machine in victims:
            shutil.rmtree(machine.data)
            machine.data.mkdir()
            if (undo := machine.state / "undo").exists():
                undo.write_bytes(b"")
    yield


def wrong_clock(life: Life, victims: Victims) -> Iterator[None]:
    for machine in victims:
        machine.set_clock(life.choose.choice([-1, 1]) * life.choose.choice([2, 3600, 365 * 86400]))
    time.sleep(1)  # the nodes exchange their times every second
    yield
    for machine in victims:
        machine.set_clock(0)


def long_calls(life: Life, victims: Victims) -> Iterator[None]:
    def ended() -> int:
        life.history.read()
        return sum(call.kind == "long" and call.ended > 0 for call in life.history.calls.values())

    (flag := life.cluster.base / LONG_CALLS).touch()
    goal = ended() + 8
    life.wait(lambda: ended() < goal, "some long calls end before the other faults come")
    yield
    flag.unlink()


def corruption(life: Life, victims: Victims) -> Iterator[None]:
    """Flips bits in the store, under a running node or a killed one."""
    for machine in victims:
        choose = random.Random(life.choose.random())  # the number of draws depends on the files
        if choose.random() < 0.5:
            kill([machine])
        if files := machine.stores():
            with contextlib.suppress(FileNotFoundError), choose.choice(files).open("r+b", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                for offset in choose.sample(range(size), min(size, choose.choice([1, 3, 30]))):
                    for byte in os.pread(file.fileno(), 1, offset):
                        os.pwrite(file.fileno(), bytes([byte ^ 1 << choose.randrange(8)]), offset)
                        life.counts["other"]["flipped bits"] += 1
    yield


def lost_writes(life: Life, victims: Victims, *, misplaced: bool = False, whole: bool = False) -> Iterator[None]:
    """Takes back writes of the last moments in the store, under a running node or a killed one."""
    for machine in victims:
        choose = random.Random(life.choose.random())  # the number of draws depends on the files
        for path in machine.stores():
            with contextlib.suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
                old = file.read()
                time.sleep(choose.choice([0.2, 1]))
                if choose.random() < 0.3:
                    kill([machine])
                new = path.read_bytes()
                old, slots = old.ljust(len(new), b"\0"), range(0, len(new), PAGE_BYTES)
                written = [at for at in slots if old[at : at + PAGE_BYTES] != new[at : at + PAGE_BYTES]]
                choose.shuffle(written)
                for at in written if whole else written[: choose.choice([1, 3, 30])]:
                    os.pwrite(file.fileno(), old[at : at + PAGE_BYTES], at)
                    if misplaced:
                        os.pwrite(file.fileno(), new[at : at + PAGE_BYTES], choose.choice(slots))
                    life.counts["other"]["writes that a store lost"] += 1
    yield


# -- the procedures


def hand_over(life: Life) -> Iterator[None]:
    for name in GROUPS:
        life.operate("a leader resigns", lambda client, name=name: group_of(client, name).admin.resign())
    yield


def switch_leases(life: Life) -> Iterator[None]:
    life.switch_leases()
    yield


def restart(life: Life, machines: Victims) -> None:
    """Stops one node after the other in good order, and starts it with the release of the cluster."""
    for number, machine in enumerate(machines, 1):
        machine.process.terminate()
        assert machine.process.wait(DEADLINE) == 0, machine.last_words()
        machine.process, machine.release = None, life.cluster.release
        machine.start()
        if number % ((len(life.machines) - 1) // 2) == 0 or number == len(machines):  # a minority may be away
            life.wait(life.without_vote, "a restarted node votes")


def deploy(life: Life) -> Iterator[None]:
    life.cluster.release = 2
    restart(life, life.machines[:2])
    yield
    restart(life, life.machines[2:])


def rollback(life: Life) -> Iterator[None]:
    life.cluster.release = 1
    restart(life, life.machines[:2])
    yield
    restart(life, life.machines[2:])


def join(life: Life, machine: Machine) -> None:
    """A node rightly refuses its first start on a full disk. So the faults wait until it is open."""
    machine.start()
    life.wait(lambda: not machine.ask(lambda client: client.status()), "a new node answers")


def retire(life: Life, machine: Machine) -> Iterator[None]:
    """Its node runs until the cluster does without it."""
    kill([machine], node=False, callers=True)
    del life.cluster.nodes[machine.id]
    yield
    life.operate("a node has left", lambda client: machine.id not in (now := client.members()).ids and not now.pending)
    end(machine.processes())


def replace(life: Life) -> Iterator[None]:
    old = life.choose.choice(life.machines)
    new = life.cluster.add(old.roles, old.zone)
    life.operate("a node is replaced", lambda client: client.admin.replace(old.id, new.id, new.address))
    join(life, new)
    yield from retire(life, old)


def resize(life: Life) -> Iterator[None]:
    """Goes from three voters to five, or from five to three."""
    for roles in ROLES[3:5] if (grows := len(life.machines) == 3) else ():
        new = life.cluster.add(roles)
        life.operate("a node is added", lambda client, new=new: client.admin.add(new.id, new.address))
        join(life, new)
    for roles in () if grows else ROLES[3:5]:
        old = next(machine for machine in life.machines if machine.roles == roles)
        with contextlib.contextmanager(retire)(life, old):
            life.operate("a node is removed", lambda client, old=old: client.admin.remove(old.id))
    yield
    life.operate("the change is complete", lambda client: not client.members().pending)


def places(life: Life) -> dict[str, tuple[int, ...]]:
    """Waits until no group moves. Returns the voters of the placed groups, which must be in different zones."""
    found = {}

    def look(client: paxos.SyncClient) -> bool:
        client.read_many(())
        groups = [each for each in client.groups() if each.name in PLACED]
        found.update({each.name: each.voters for each in groups})
        return not any(each.joining or each.leaving for each in groups)

    life.operate("no group moves", look)
    for voters in found.values():
        assert sorted(life.cluster.nodes[node].zone for node in voters) == [*"abc"], f"a group lacks a zone: {found}"
    return found


def pin(life: Life, wanted: Mapping[str, Sequence[int]], *, wait: bool = True) -> None:
    def order(name: str, client: paxos.SyncClient) -> None:
        with contextlib.nullcontext() if wait else contextlib.suppress(paxos.OutcomeUnknown):
            client.admin.set_voters(name, wanted[name], timeout=10 if wait else 0.1)

    for name in wanted:
        life.operate(f"the group {name} moves", partial(order, name))
        life.counts["other"]["moves of groups"] += wait


def move(life: Life, *, back: bool = False) -> Iterator[None]:
    """Gives each placed group the other node of each zone. With ``back``, the faults hit the groups on their way home."""
    home = places(life)
    away = {name: sorted(life.cluster.nodes.keys() - voters) for name, voters in home.items()}
    if back:
        pin(life, away)
        time.sleep(life.choose.choice([0, 1, 3]))  # the old nodes may have deleted their copies by then
    pin(life, home if back else away, wait=False)
    yield
    pin(life, home if back else away)


def rebalance(life: Life) -> Iterator[None]:
    """Crowds the placed groups on three nodes. The faults hit the rebalancing that spreads them again."""
    pin(life, dict.fromkeys(PLACED, places(life)[life.choose.choice(PLACED)]))
    life.machines[0].ask(lambda client: client.admin.rebalance(unpin=PLACED, timeout=0.3))
    yield
    life.operate("the rebalancing", lambda client: client.admin.rebalance(unpin=PLACED, timeout=10))
    assert set().union(*(found := places(life)).values()) == life.cluster.nodes.keys(), f"a node is idle: {found}"


MOVES = {"move": move, "move_back": partial(move, back=True), "rebalance": rebalance}
PARTITIONS = {
    "isolate": partition,
    "mute": partial(partition, back=False),
    "deaf": partial(partition, out=False),
    "cut_link": partial(partition, most=1),
    "one_way": partial(partition, most=1, back=False),
    "split": split,
}
#: In a round, they come in this order. The first ones need a cluster that still writes.
FAULTS = {
    "long_calls": long_calls,
    "lost_writes": lost_writes,
    "misplaced_writes": partial(lost_writes, misplaced=True),
    "old_store": partial(lost_writes, whole=True),
    "corruption": corruption,
    "wrong_clock": wrong_clock,
    "full_disk": full_disk,
    **PARTITIONS,
    "pause": partial(pause, callers=False),
    "pause_callers": partial(pause, node=False),
    "kill_callers": partial(killing, node=False, callers=True),
    "kill": killing,
    "kill_all": killing,
    "power_loss": power_loss,
    "lost_zone": power_loss,
    "blackout": power_loss,
    "lost_disk": lost_disk,
}
PROCEDURES = {each.__name__: each for each in (hand_over, switch_leases, deploy, rollback, replace, resize)} | MOVES
NEED_ZONES = ("lost_zone", *MOVES)


def play(life: Life, names: Sequence[str]) -> None:
    """Plays one round, which has at most one procedure."""
    with contextlib.ExitStack() as procedures:
        for name in PROCEDURES.keys() & names:
            print(name, end="; ", flush=True)
            procedures.enter_context(contextlib.contextmanager(PROCEDURES[name])(life))
        order, minority = life.choose.sample(life.machines, len(life.machines)), (len(life.machines) - 1) // 2
        leader = life.leaders[life.choose.choice([*GROUPS, "sql"])]
        order.sort(key=lambda machine: machine.id != leader)
        zones = [machine.zone for machine in order]
        order.sort(key=lambda machine: zones.index(machine.zone))  # a minority at either end is then one zone
        hit: set[Machine] = set()
        with contextlib.ExitStack() as faults:
            for name in [name for name in FAULTS if name in names]:
                time.sleep(life.choose.uniform(0, 0.5))
                count = life.choose.choice([1, 1, 1, minority, minority, minority, minority + 1, len(order)])
                most = {"lost_disk": minority, "split": len(order) - 1}.get(name, count)
                count = len(order) if name in ("kill_all", "blackout", "long_calls") else min(count, most)
                victims = order[:: life.choose.choice([1, 1, 1, -1])][:count]
                if "lost_zone" in names and name not in ("kill_all", "blackout", "long_calls"):
                    victims = order[:minority]  # the other zones must go on
                print(f"{name} at {sorted(machine.id for machine in victims)}", end="; ", flush=True)
                faults.enter_context(contextlib.contextmanager(FAULTS[name])(life, victims))
                hit.update(victims)
            life.history.forget()
            time.sleep(life.choose.choice([0, 0.3, 1, 3]))
            tolerated = len(hit) <= minority and len({machine.zone for machine in hit}) <= 1
            callers = (*LOCAL, "tables by a client") if "lost_zone" in names else LOCAL
            if tolerated and not {"replace", "resize"} & set(names):  # a new node may have no vote yet
                life.wait(
                    lambda: life.without_write(set(order) - hit, callers), "the majority writes during the faults"
                )
                life.counts["other"]["rounds in which a majority had to write"] += 1
                if "lost_zone" in names:
                    life.counts["other"]["rounds in which two zones had to write"] += 1
        life.revive()
    life.heal()
    life.counts["rounds"][f"with {len(life.machines)} voters"] += 1
    life.counts["faults"].update(names)
