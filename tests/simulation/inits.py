"""Clusters that need ``paxos init``, with crashes, cuts and lost disks during their bootstrap (rule 66)."""

import json
import random
from collections import Counter
from contextlib import closing

from model_checking._sim_access import ask_init
from paxos.errors import ChangeRefused, NotAvailable, OutcomeUnknown
from paxos.node.bootstrap import bootstrap_cluster
from paxos.testing.cluster import Cluster, SimReplica, Violation
from simulation.workload import Registers


class Inits:
    """An operator who repeats init, and the checker of the clusters that appear."""

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(f"inits {seed}")
        self.cluster = Cluster(
            lambda *_: Registers(), nodes=self.dice.choice([1, 2, 3, 3, 5]), seed=seed, auto_init=False
        )
        self.cluster.world.disable_checker()  # the safety checker does not allow the loss of all disks
        self.allowed: set[str] = set()  # the clusters that have begun at the moment of a consent
        self.hits: Counter[str] = Counter()
        self.risk = self.dice.choice([0.1, 0.3])

    def run(self) -> Counter[str]:
        """Returns what has happened. Raises Violation."""
        with closing(self.cluster) as cluster:
            for _ in range(3):
                self.init()
                self.calm()
                if self.ids():
                    self.lose(cluster.replicas)
            self.risk = 0
            self.calm()
            if not self.init() or not cluster.run_until(lambda: cluster.leader() is not None, 30):
                raise Violation("init without faults has made no working cluster")
        return self.hits

    def ids(self) -> set[str]:
        return {json.loads(ask_init(each.handle, "init/"))[3] for each in self.cluster.replicas if each.handle} - {
            "0" * 16
        }

    def wait(self, seconds: float) -> None:
        self.cluster.run(seconds)
        if self.ids() - self.allowed:
            raise Violation("a cluster was bootstrapped without init (rule 66)")
        if len(self.ids()) > 1:
            raise Violation("init has bootstrapped a second cluster (rule 9)")

    def calm(self) -> None:
        self.cluster.world.heal()
        for replica in self.cluster.replicas:
            if not replica.up:
                replica.start()
        self.wait(1)

    def lose(self, replicas: list[SimReplica]) -> None:
        for replica in replicas:
            if replica.up:
                self.cluster.crash(replica)
            self.cluster.wipe(replica)
        self.cluster.leaders.clear()  # the next cluster has other leaders
        for replica in replicas:
            replica.start()

    def disturb(self) -> None:
        cluster, dice = self.cluster, self.dice
        self.wait(dice.random() / 1000)
        if dice.random() >= self.risk:
            return
        one, other = dice.choices(cluster.replicas, k=2)
        fault = dice.choice(["lost disk", "lost disks", "crash", "cut", "second init"])
        self.hits[f"init: {fault}"] += 1
        if fault.startswith("lost"):
            self.lose([one] if fault == "lost disk" else cluster.replicas)
            self.wait(dice.choice([0, 0.5]))
        elif fault == "crash" and one.up:
            cluster.crash(one, power=True)
        elif fault == "cut" and one is not other:
            cluster.world.cut(one.index, other.index)
        elif fault == "second init":
            self.risk /= 2
            self.init()

    def init(self) -> bool:
        cluster, rounds = self.cluster, iter(range(self.dice.choice([0, 3]) if self.risk else 50, 0, -1))
        asked: dict[int, int] = {}  # the incarnations that have answered before the first consent
        consented = False

        def send(node: int, question: str) -> bytes:
            nonlocal consented
            consented |= question != "init/"
            self.disturb()
            if (handle := cluster.replicas[node - 1].handle) is None:
                raise OSError("it is down")
            answer = ask_init(handle, question)
            _, _, incarnation, id_, _ = json.loads(answer)
            if not consented:
                asked[node] = incarnation
            elif id_ in question and id_ != "0" * 16:
                if len(asked) < cluster.nodes or asked[node] != incarnation:
                    raise Violation("init has bootstrapped a cluster of directories that it has not asked (rule 66)")
                self.allowed.add(id_)
            return answer

        def pause() -> bool:
            self.wait(self.dice.choice([0, 0.2]))
            return any(rounds)

        try:
            bootstrap_cluster([each.id for each in cluster.replicas], self.dice.randbytes(16), send, pause)
        except (ChangeRefused, NotAvailable, OutcomeUnknown) as error:
            self.hits[f"init: {type(error).__name__}"] += 1
            return False
        self.hits["init: bootstrapped"] += 1
        return True
