"""A quiet group has a timer of one hour: wake_at, a key with a ttl, or a delayed job. Every 40 minutes the nodes are restarted
one after the other, the leader last, as docs/how-to/upgrade.md says. The time is simulated.
Right: the timer fires at most 10 minutes late.
Today the time since the last value is forgotten in each round, so the timer never fires.
"""

import sys

import paxos
from paxos.recipes import Dict, Queue
from paxos.testing import SimCluster

HOUR = 3600


class Reminder(paxos.Replicated):
    due: float | None = None

    @paxos.command
    def remind(self, seconds: float) -> None:
        self.due = self.paxos.steady + seconds

    @paxos.query
    def waits(self) -> bool:
        return self.due is not None

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.due = None


async def story(cluster, restarts):
    node = cluster.node(1)
    await node.execute(Reminder.remind(HOUR))
    await Dict.on(node).set("session", "ada", ttl=HOUR)
    await Queue.on(node, "mails").put("hello", delay=HOUR)
    begun, fired = cluster.now, {}
    for step in range(1, 25):
        await cluster.sleep(begun + step * 600 - cluster.now)
        node = cluster.node(1)
        waits = {
            "wake_at": await node.read(Reminder.waits()),
            "ttl": await Dict.on(node).get("session") is not None,
            "delay": (await Queue.on(node, "mails").counts()).delayed > 0,
        }
        fired = {name: step * 10 for name in waits if not waits[name]} | fired
        if len(fired) == 3:
            break
        leader = (await node.status()).leader_id
        for i in sorted((1, 2, 3), key=lambda i: i == leader) if restarts and step % 4 == 0 else ():
            await cluster.deploy(i)
            await cluster.sleep(20)
    return {name: fired.get(name) for name in waits}, (await cluster.node(1).status()).steady_time


def minutes(restarts):
    with SimCluster({0: Reminder, 1: Dict, 2: Queue}, tuning=paxos.Tuning(heartbeat=2.0), election_timeout=6.0) as cluster:
        fired, steady = cluster.run(story(cluster, restarts), limit=5 * HOUR)
    print(f"restarts={restarts}: seen as fired after these minutes: {fired}; the steady time is {steady:.0f} s")
    return all(each is not None and 60 <= each <= 70 for each in fired.values()), fired


if not minutes(False)[0]:
    print("the control has failed")
    sys.exit(2)
right, fired = minutes(True)
if not right:
    print(f"WRONG: timers of 60 minutes fire after these minutes (None: not in 4 hours): {fired}")
    sys.exit(1)
print("right")
