"""The life of one cluster: its start, what must hold after each round, and its end. No verdict depends on a time but DEADLINE.

While only a minority has faults, the other nodes must take writes. After each round, all nodes must vote, the callers must
write, even stale reads must show new data, and workers must read locally again. An error that no fault explains fails the run.
At the end, ``integrity_check`` must pass, and all nodes must have the same database and the same values.
"""

import contextlib
import itertools
import json
import random
import signal
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import paxos.sql
from end_to_end.faults import checker, sql_callers
from end_to_end.faults.history import ACKNOWLEDGED, FINAL, HOLD, LOCAL, LOCAL_READS, SLOW, History, present_part
from end_to_end.faults.machines import (
    CALLERS,
    DEADLINE,
    GROUPS,
    PLACED,
    ROLES,
    TYPED,
    ZONES,
    Machine,
    Machines,
    group_of,
    kill,
)
from paxos.group.system.marked_machines import MOST_REPAIRS
from paxos.sql import session


class Life:
    def __init__(self, cluster: Machines, counts: Mapping[str, Counter[str]]) -> None:
        self.cluster, self.counts = cluster, counts
        self.choose = random.Random(cluster.seed)
        self.history = History(cluster.base)
        #: The leader of each group, after the last healing.
        self.leaders: dict[str, int] = {}
        self.zoned = False
        self._shares = self.choose.sample([True, False], 2)
        self._first_part = present_part() - sql_callers.LOOK_BACK_PARTS

    @property
    def machines(self) -> list[Machine]:
        return list(self.cluster)

    def begin(self, voters: int) -> None:
        self.zoned = voters == len(ZONES)
        for roles, zone in zip(ROLES[:voters], ZONES, strict=False):
            self.cluster.add(roles, zone if self.zoned else "")
        self.cluster.start()
        if self.zoned:
            self.operate("the replicas are set", lambda client: client.admin.set_replicas(3))
        for name in PLACED:
            self.operate(f"the group {name} is made", lambda client, name=name: client.create_group(name, kind=name))
        self.wait(self.without_vote, "all nodes vote")
        self.switch_leases()
        self.wait(self.make_tables, "the database has its tables")
        self.heal()

    def switch_leases(self) -> None:
        """The voters of one model share its lease, and only the leader has that of the other. Each call swaps them."""
        self._shares.reverse()
        for name, shared in zip(("", "tables", "sql"), (*self._shares, self.choose.random() < 0.5), strict=True):
            self.operate(
                "leases are on",
                lambda client, name=name, on=shared: group_of(client, name).admin.set_lease(0.5, shared=on),
            )

    def make_tables(self) -> object:
        try:
            with contextlib.closing(
                paxos.sql.connect(self.machines[0].serve, sql_callers.GROUP, isolation_level=None)
            ) as db:
                db.executescript(sql_callers.SCHEMA)
        except sqlite3.OperationalError as error:
            return error
        finally:
            session.disconnect()
        return None

    def revive(self) -> None:
        self.cluster.start()
        for machine in self.machines:
            machine.start_callers()
        self.wait(self.without_vote, "all nodes vote and apply values")

    def heal(self) -> None:
        """Starts what is dead. Waits until all nodes vote, each caller writes, stale reads are new, and workers read locally."""
        self.history.forget()
        for machine in self.machines:
            machine.deploy_workers()
        self.revive()
        self.wait(lambda: self.without_write(self.machines), "each caller writes")
        self.wait(self.without_news, "stale reads of the database show new data")
        self.wait(self.without_local_read, "the workers of each machine read locally")
        models = set(checker.CONTROLS)
        self.wait(lambda: models - {call.model for call in self.history.read() if call.writes}, "each model is written")

    def without_vote(self) -> list[str]:
        """Also restarts a node as its operator must: if its database was corrupted again and again."""
        self.restart_corrupt(found := {machine: machine.statuses() for machine in self.machines})
        self.check_typed_groups(found)
        missing = [f"node {machine.id}" for machine, statuses in found.items() if not statuses]
        for machine, statuses in found.items():
            for name, one in statuses.items():
                self.leaders[name] = one.leader_id
                if not one.votes or one.leader_id not in self.cluster.nodes or one.state_machine_error:
                    missing.append(
                        f"node {machine.id} in {name!r}: {one.member_role}, {one.alarms}, {one.state_machine_error}"
                    )
        return missing

    def restart_corrupt(self, found: Mapping[Machine, dict[str, paxos.NodeStatus]]) -> None:
        for machine, statuses in found.items():
            if not machine.full.exists() and any(
                f"built again {MOST_REPAIRS} times" in (one.state_machine_error or "") for one in statuses.values()
            ):
                self.counts["other"]["restarts after much corruption"] += 1
                kill([machine])
                machine.start()

    def check_typed_groups(self, found: Mapping[Machine, dict[str, paxos.NodeStatus]]) -> None:
        """No call and no fault may stop a typed group at a node, or make its rows differ (rule 64)."""
        for machine, statuses in found.items():
            for name in statuses.keys() & TYPED:
                status, place = statuses[name], f"node {machine.id} in the group {name!r}"
                assert not status.state_machine_error, f"{place} has stopped: {status.state_machine_error}"
                assert not status.alarms.keys() & {"diverged", "bug"}, f"{place} has the alarms {status.alarms}"

    def without_write(self, machines: Collection[Machine], only: Iterable[str] = ()) -> set[tuple[str, str]]:
        wanted = {
            (name, caller) for machine in machines for role, name in machine.names.items() for caller in CALLERS[role]
        }
        for machine in machines:
            if self.zoned and "embedded" in machine.roles and machine.statuses() and "tables" in machine.lacks:
                wanted.discard((machine.names["embedded"], "tables at a node"))
        wanted -= {(call.process, call.caller) for call in self.history.read() if call.writes}
        return {each for each in wanted if not only or each[1] in only}

    def without_news(self) -> set[str]:
        calls = [call for call in self.history.read() if call.model == "sql"]
        new = {call.token for call in calls}
        stale = [call for call in calls if call.kind == "stale"]
        fresh = {call.process for call in stale for step in call.steps if new.intersection(step["text"].split())}
        return {machine.names["clients"] for machine in self.machines} - fresh

    def without_local_read(self) -> set[str]:
        parents = {call.process.partition("w")[0] for call in self.history.read() if call.note == LOCAL}
        return {machine.names["workers"] for machine in self.machines if "workers" in machine.roles} - parents

    def reads_that_were_never_local(self) -> set[tuple[str, str]]:
        self.history.read()
        done = {(call.kind, call.caller.split()[-1]) for call in self.history.calls.values() if call.note == LOCAL}
        return set(itertools.product(LOCAL_READS, ("task", "thread"))) - done

    @contextlib.contextmanager
    def audit(self) -> Iterator[None]:
        """Holds the calls until all nodes have the same sound file, and the same checksum of the values in each group."""

        def other_files() -> object:
            audits = {(*call.note.split(), call.process) for call in self.history.read() if call.kind == "audit"}
            states = Counter(state for state, _, _ in audits)
            assert len({each[:2] for each in audits}) == len(states), (
                f"the nodes have different bytes: {sorted(audits)}"
            )
            return len(self.machines) not in states.values() and f"more audits than {audits}"

        def other_values() -> set[str]:
            found = [machine.statuses() for machine in self.machines]
            for name in GROUPS if all(found) else ():
                states = {(each[name].applied, each[name].checksum) for each in found if name in each}
                assert len(states) == len(dict(states)), f"the nodes have diverged in the group {name!r}: {states}"
                if len(states) == 1:
                    groups.discard(name)
            return groups

        groups = set(GROUPS)
        (hold := self.cluster.base / HOLD).touch()
        self.history.forget()
        self.wait(other_files, "all nodes have the same database")
        self.wait(other_values, "all nodes have applied the same values")
        self.counts["other"]["audits"] += 1
        yield
        hold.unlink()

    def finish(self) -> None:
        def idle() -> set[str]:
            self.history.read()
            done = {call.caller for call in self.history.calls.values() if call.writes and call.outcome == ACKNOWLEDGED}
            if all("lock" in machine.lacks for machine in self.machines if "embedded" in machine.roles):
                done.add("lock at a node")
            return {"lock at a node", "lock by a client", "sqlite3, in chains"} - done

        self.wait(idle, "the callers have written for which no round waits")
        self.wait(self.reads_that_were_never_local, "each kind of read was local")
        with self.audit():
            (parts := self.cluster.base / "parts").write_text(
                json.dumps(list(range(self._first_part, present_part() + 1)))
            )
            parts.rename(self.cluster.base / FINAL)
            names = {machine.names["clients"] for machine in self.machines}
            read = self.history.read
            self.wait(lambda: names - {call.process for call in read() if call.kind == "finished"}, "all data is read")
            kill(self.machines, callers=True)
        self.history.read()
        calls = self.history.calls.values()
        for call in calls:
            if call.steps and call.kind != "final" and not call.token.endswith("-end"):
                self.counts[f"calls {call.outcome}"][call.caller] += 1
            if "worker" in call.caller and call.kind in LOCAL_READS and call.outcome == ACKNOWLEDGED:
                self.counts["workers' reads, local" if call.note == LOCAL else "workers' reads, at a node"][
                    call.kind
                ] += 1
            if call.note.startswith("CommandFailed"):
                self.counts["failed commands"][call.note.partition(" has raised ")[2].partition(":")[0]] += 1
            if call.kind.startswith("slow"):
                self.counts["calls in bursts"][f"{call.kind}, {call.outcome}"] += 1
            if call.kind == "long":
                self.counts["long calls"]["failed" if call.note.startswith("CommandFailed") else call.outcome] += 1
        checker.check(self.cluster.base.parent / "porcupine", calls, self.cluster.base, self.counts)

    def operate(self, what: str, order: Callable[[paxos.SyncClient], Any]) -> None:
        """Repeats the call of an operator at node after node, until it succeeds."""
        self.wait(lambda: all(machine.ask(order) is False for machine in self.cluster.running()), what)

    def wait(self, missing: Callable[[], object], what: str) -> None:
        """Waits until ``missing`` returns nothing."""
        began = looked = time.monotonic()
        while lacking := missing():
            for machine in self.machines:
                machine.check_alive()
            if time.monotonic() > began + DEADLINE:
                raise AssertionError(
                    "\n".join([f"not within {DEADLINE:.0f} s: {what}. Missing: {lacking}", *self.describe()])
                )
            if time.monotonic() > looked + 10:  # a node may find the corruption of an earlier round at any time
                self.restart_corrupt(found := {machine: machine.statuses() for machine in self.cluster.running()})
                self.check_typed_groups(found)
                looked = time.monotonic()
            if time.monotonic() > began + 3:
                (self.cluster.base / SLOW).touch()
            time.sleep(min(0.15 + (time.monotonic() - began) / 20, 1))
        (self.cluster.base / SLOW).unlink(missing_ok=True)
        if (seconds := int(time.monotonic() - began)) >= 5:
            self.counts["longest waits, s"][what] = max(self.counts["longest waits, s"][what], seconds)

    def describe(self) -> Iterator[str]:
        self.history.read()
        failed = [
            call
            for call in self.history.calls.values()
            if call.outcome != ACKNOWLEDGED and call.ended > self.history.since
        ]
        for text, count in Counter(f"{call.process}, {call.caller}: {call.note}" for call in failed).most_common(12):
            yield f"{count} x {text}"
        yield f"the last error of the operator: {self.cluster.last_error}"
        for machine in self.machines:
            yield machine.last_words()
            for process in machine.callers.values():
                process.send_signal(signal.SIGUSR1)
                time.sleep(0.5)
        yield "The output of each machine ends with the stacks of its callers."
