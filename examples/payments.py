"""Pays from one group to another. ``python examples/payments.py --demo`` makes one payment on one node.

No command spans two groups. So the payer takes the money out, and records the payment in its outbox, both in one command.
A handler then gives the money to the receiver. The handler may run twice, so the receiver keeps the id of each payment.

Each payment arrives exactly once, also through crashes and moves. But a restore may split a payment, because it cuts each
group at its own instance. So compare the tables ``payments`` before your users return:

- If only the payer has a payment, the money is missing, unless it is still in the outbox. Call ``receive`` with it.
- If only the receiver has it, the money exists twice. Call ``pay`` with it. The receiver ignores the new delivery.
"""

import asyncio
import tempfile
from dataclasses import dataclass

import paxos
from paxos.recipes import Effect, Outbox, run_outbox


@dataclass
class Payment:
    id: str  # unique in the cluster, such as a UUID
    payer: str
    receiver: str
    cents: int


class Purse(Outbox[Payment]):
    local_queries = True
    cents: int = 1000
    payments: paxos.Table[str, Payment]

    @paxos.command(raises=ValueError)
    def pay(self, payment: Payment) -> None:
        if payment.id not in self.payments:
            if payment.payer == payment.receiver or not 0 < payment.cents <= self.cents:
                raise ValueError("this payment is not possible")
            self.payments[payment.id] = payment
            self.cents -= payment.cents
            self.add_effect(payment)

    @paxos.command
    def receive(self, payment: Payment) -> None:
        if payment.id not in self.payments:
            self.payments[payment.id] = payment
            self.cents += payment.cents

    @paxos.query
    def balance(self) -> int:
        return self.cents


async def pay_bob(client: paxos.Client) -> None:
    async def deliver(effect: Effect[Payment]) -> None:
        await client.group(effect.item.receiver).execute(Purse.receive(effect.item))

    delivering = asyncio.create_task(run_outbox(client, Purse, deliver))
    alice = await client.create_group("alice", kind="purse", timeout=30)
    bob = await client.create_group("bob", kind="purse", timeout=30)

    await alice.execute(Purse.pay(Payment("payment-17", "alice", "bob", 250)))
    assert await alice.read(Purse.balance()) == 750
    while await bob.read(Purse.balance()) != 1250:  # meanwhile, the money is in neither purse
        await asyncio.sleep(0.05)
    print("Bob has got 250 cents from Alice")
    delivering.cancel()


async def main(data: str) -> None:
    cluster, address = {1: "127.0.0.1:27461"}, "127.0.0.1:27462"
    async with (
        await paxos.Node.open(data, node_id=1, cluster=cluster, kinds={"purse": Purse}, serve=address),
        await paxos.connect(address) as client,
    ):
        await pay_bob(client)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(directory))
