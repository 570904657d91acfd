"""The same work with redis-py. The handle of a ``Site`` is its client, for asyncio or for threads. Values travel as JSON."""

import asyncio
import queue
from functools import partial
from typing import Any

import msgspec

from harness.worker import resolved

from .rows import Notice, email, key_of, notice
from .work import STOP, Site, Work

#: The default of ``run_outbox``.
OUTBOX_CALLS = 8

encode, decode = msgspec.json.encode, msgspec.json.Decoder(Notice).decode


async def count(site: Site) -> Work:
    await resolved(site.handle.mset({f"page {number}": 1 for number in range(site.size)}))
    return Work(lambda number: site.handle.incr(f"page {key_of(number, site.size)}"))


async def _notices(site: Site) -> Any:
    await resolved(site.handle.hset("notices", mapping={email(at): encode(notice(at)) for at in range(site.size)}))
    return site.handle


async def dict_set(site: Site) -> Work:
    redis = await _notices(site)
    return Work(lambda number: redis.hset("notices", email(key_of(number, site.size)), encode(notice(number))))


async def dict_get(site: Site) -> Work:
    redis = await _notices(site)

    async def step(number: int) -> Notice:
        return decode(await resolved(redis.hget("notices", email(key_of(number, site.size)))))

    return Work(step)


async def dict_items(site: Site) -> Work:
    redis = await _notices(site)

    async def step(_: int) -> int:
        return len([(key.decode(), decode(value)) for key, value in (await resolved(redis.hgetall("notices"))).items()])

    return Work(step, site.size)


async def lock(site: Site) -> Work:
    return Work(lambda number: site.within(site.handle.lock(f"account {number}", timeout=10)), callers=site.size)


async def _do_job(redis: Any, name: str) -> Notice:
    """The reliable queue of the Redis manual: a job stays in a second list until it is done."""
    found = await resolved(redis.blmove(name, "taken", 0))
    await resolved(redis.lrem("taken", 1, found))
    return decode(found)


async def job(site: Site) -> Work:
    redis = site.handle
    await resolved(redis.delete("backlog"))
    await resolved(redis.rpush("backlog", *(encode(notice(number)) for number in range(site.size))))

    async def step(number: int) -> None:
        await resolved(redis.rpush("backlog", encode(notice(number))))
        await _do_job(redis, "backlog")

    return Work(step)


async def awaited_job(site: Site, name: str) -> Work:
    workers = [partial(_do_job, site.handle, name)] * site.size
    return site.deliveries(lambda each: site.handle.rpush(name, encode(each)), workers, to_all=False)


async def event(site: Site) -> Work:
    """The subscribers share one connection, as those of the library do."""
    listener = await site.enter(site.handle.pubsub())
    inboxes = [queue.SimpleQueue() if site.is_blocking else asyncio.Queue() for _ in range(site.size)]
    await resolved(listener.subscribe("notices"))
    await resolved(listener.get_message(timeout=None))  # the confirmation

    async def hand_out() -> None:
        found = None
        while found != STOP:
            found = decode((await resolved(listener.get_message(timeout=None)))["data"])
            for inbox in inboxes:
                inbox.put_nowait(found)

    def send(each: Notice) -> Any:
        return (
            site.handle.pipeline(transaction=False).set("last", data := encode(each)).publish("notices", data).execute()
        )

    site.cleanup.push_async_callback(asyncio.gather, site.start(hand_out()))
    return site.deliveries(send, [inbox.get for inbox in inboxes], to_all=True)


async def outbox(site: Site) -> Work:
    """A consumer of a stream takes and acknowledges as many effects at a time as ``run_outbox`` handles."""
    redis = site.handle

    async def prepare() -> None:
        pipeline = redis.pipeline().delete("outbox").xgroup_create("outbox", "senders", mkstream=True)
        for number in range(site.size):
            pipeline.xadd("outbox", {"item": encode(notice(number))})
        await resolved(pipeline.execute())

    async def step(_: int) -> int:
        sent = 0
        while streams := await resolved(redis.xreadgroup("senders", "first", {"outbox": ">"}, count=OUTBOX_CALLS)):
            ((_, entries),) = streams
            sent += len([decode(fields[b"item"]) for _, fields in entries])
            await resolved(redis.xack("outbox", "senders", *(id_ for id_, _ in entries)))
        return sent

    return Work(step, site.size, prepare=prepare)
