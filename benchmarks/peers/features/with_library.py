"""The calls of the library. Each function takes a ``Site`` whose handle is a node or a client, and returns the ``Work``."""

import asyncio
import contextlib
import itertools
import os
import sqlite3
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import paxos
from harness.worker import resolved
from paxos.recipes import Counter, Effect, Lock, run_outbox

from . import with_sqlite
from .catalog import CALLERS, CALLERS_IN_A_GROUP, LIST_CALLS
from .kinds import SHAPES, Club, Mailer, Mails, Notices, Shapes
from .rows import POOL_ROWS, Notice, customer, email, key_of, member, notice, order
from .shop import Shop
from .work import Site, Work, finish

#: The limit of the calls that make data, or work on a whole table.
LONG_SECONDS = 600
FILL_ROWS = 2000
#: The variable that has the address for ``paxos.sql.connect``.
ADDRESS = "SHOP_ADDRESS"


async def _group(site: Site, name: str, kind: str = "") -> Any:
    return await resolved(site.handle.create_group(name, kind=kind or name, timeout=LONG_SECONDS))


async def _execute_all(group: Any, command: Callable[[int], paxos.Command[Any]], first: int, end: int) -> None:
    await resolved(group.execute_many([command(number) for number in range(first, end)], timeout=LONG_SECONDS))


async def fill(shop: Any, size: int) -> None:
    for first in range(await resolved(shop.tables(Shop).count("orders")), size, FILL_ROWS):
        await resolved(shop.execute(Shop.fill(first, min(first + FILL_ROWS, size)), timeout=LONG_SECONDS))


async def _orders(site: Site) -> Any:
    await fill(site.handle, site.size)
    return site.handle


def _puts(site: Site, put: Any = Shop.put, make: Callable[[int], Any] = order) -> Callable[[int], paxos.Command[None]]:
    pool, size = [make(number) for number in range(POOL_ROWS)], site.size
    return lambda number: put(key_of(number, size), pool[number % POOL_ROWS])


def _list(number: int) -> range:
    return range(number * LIST_CALLS, (number + 1) * LIST_CALLS)


# -- a table with an index


async def write(site: Site) -> Work:
    shop, command = await _orders(site), _puts(site)
    return Work(lambda number: shop.execute(command(number)))


async def read(site: Site) -> Work:
    shop = await _orders(site)
    return Work(lambda number: shop.read(Shop.get(key_of(number, site.size))))


async def execute_many(site: Site) -> Work:
    shop, command = await _orders(site), _puts(site)
    return Work(lambda number: shop.execute_many([command(each) for each in _list(number)]), LIST_CALLS)


async def read_many(site: Site) -> Work:
    shop, size = await _orders(site), site.size
    return Work(lambda number: shop.read_many([Shop.get(key_of(each, size)) for each in _list(number)]), LIST_CALLS)


async def get_row(site: Site) -> Work:
    tables = (await _orders(site)).tables(Shop)
    return Work(lambda number: tables.get("orders", key_of(number, site.size)))


async def read_range(site: Site) -> Work:
    shop = await _orders(site)
    return Work(lambda number: shop.read(Shop.range_from(customer(key_of(number, site.size)))))


async def scan(site: Site, name: str) -> Work:
    tables = (await _orders(site)).tables(Shop)
    return Work(lambda _: site.count(tables.scan(name)), site.size)


async def add_up(site: Site) -> Work:
    shop = await _orders(site)

    async def step(_: int) -> int:
        return (await resolved(shop.read(Shop.revenue(), timeout=LONG_SECONDS)))[0]

    return Work(step, site.size)


async def write_in_groups(site: Site) -> Work:
    groups = await asyncio.gather(*(_group(site, f"shop {number}", "shop") for number in range(site.size)))
    pool = [order(number) for number in range(POOL_ROWS)]

    def step(number: int) -> Any:
        turn, at = divmod(number, site.size)
        return groups[at].execute(Shop.put(turn % LIST_CALLS, pool[turn % POOL_ROWS]))

    return Work(step, callers=CALLERS_IN_A_GROUP * site.size)


# -- the shapes of rows


async def _shapes(site: Site, shape: str) -> tuple[Any, Callable[[int], paxos.Command[None]]]:
    group, command = await _group(site, "shapes"), _puts(site, getattr(Shapes, f"put_{shape}"), SHAPES[shape])
    await _execute_all(group, command, await resolved(group.tables(Shapes).count(shape)), site.size)
    return group, command


async def put(site: Site, shape: str) -> Work:
    group, command = await _shapes(site, shape)
    return Work(lambda number: group.execute(command(number)), callers=CALLERS)


async def get(site: Site, shape: str) -> Work:
    (group, _), query = await _shapes(site, shape), getattr(Shapes, f"get_{shape}")
    return Work(lambda number: group.read(query(key_of(number, site.size))), callers=CALLERS)


async def change(site: Site, shape: str) -> Work:
    group, _ = await _shapes(site, shape)
    return Work(lambda number: group.execute(Shapes.change(shape, key_of(number, site.size))), callers=CALLERS)


# -- one call for many rows


async def _club(site: Site) -> Any:
    club = await _group(site, "club")
    if await resolved(club.tables(Club).count("members")) != site.size:
        await resolved(club.execute(Club.reset(site.size), timeout=LONG_SECONDS))
    return club


async def list_all(site: Site) -> Work:
    club = await _club(site)

    async def step(_: int) -> int:
        return len(await resolved(club.read(Club.everybody(), timeout=LONG_SECONDS)))

    return Work(step, site.size)


async def reward_by_key(site: Site) -> Work:
    club, keys = await _club(site), [key_of(number, site.size) for number in range(site.size)]
    return Work(lambda _: club.execute(Club.reward_by_key(keys), timeout=LONG_SECONDS), site.size)


async def reward_by_email(site: Site) -> Work:
    club, emails = await _club(site), [email(key_of(number, site.size)) for number in range(site.size)]
    return Work(lambda _: club.execute(Club.reward_by_email(emails), timeout=LONG_SECONDS), site.size)


async def _add(site: Site, command: Any) -> Work:
    club, members = await _group(site, "club"), [member(number) for number in range(site.size)]
    execute = partial(club.execute, timeout=LONG_SECONDS)
    return Work(lambda _: execute(command(members)), site.size, prepare=lambda: execute(Club.reset(0)))


add_all, add_new = partial(_add, command=Club.add_all), partial(_add, command=Club.add_new)


# -- the database runs the statements of its peer


async def _on_database(make: Callable[[Site, sqlite3.Connection], Work], site: Site) -> Work:
    await _group(site, "sql")
    db = paxos.sql.connect(os.environ[ADDRESS], "sql", isolation_level=None, check_same_thread=False)
    return make(site, site.cleanup.enter_context(contextlib.closing(db)))


sql_insert = partial(_on_database, with_sqlite.sql_insert)
sql_select = partial(_on_database, with_sqlite.sql_select)
sql_transaction = partial(_on_database, with_sqlite.sql_transaction)
sql_scan = partial(_on_database, with_sqlite.sql_scan)


# -- recipes and events


async def count(site: Site) -> Work:
    group = await _group(site, "counter")
    await _execute_all(group, lambda number: Counter.add(f"page {number}", 1), 0, site.size)
    return Work(lambda number: Counter.on(group, f"page {key_of(number, site.size)}").add())


async def _notices(site: Site) -> Any:
    notices = Notices.on(group := await _group(site, "dict"))
    if await resolved(notices.get(email(site.size - 1))) is None:
        await _execute_all(group, lambda number: Notices.set(email(number), notice(number)), 0, site.size)
    return notices


async def dict_set(site: Site) -> Work:
    notices = await _notices(site)
    return Work(lambda number: notices.set(email(key_of(number, site.size)), notice(number)))


async def dict_get(site: Site) -> Work:
    notices = await _notices(site)
    return Work(lambda number: notices.get(email(key_of(number, site.size))))


async def dict_items(site: Site) -> Work:
    notices = await _notices(site)

    async def step(_: int) -> int:
        return len(await resolved(notices.items()))

    return Work(step, site.size)


async def lock(site: Site) -> Work:
    group = await _group(site, "lock")
    return Work(lambda number: site.within(Lock.on(group, f"account {number}")), callers=site.size)


async def _do_job(site: Site, queue: Any) -> Notice:
    return (await site.within(queue.job())).item


async def job(site: Site) -> Work:
    queue = Mails.on(group := await _group(site, "queue"), "backlog")
    ready = (await resolved(queue.counts())).ready
    await _execute_all(group, lambda number: Mails.put("backlog", notice(number)), ready, site.size)

    async def step(number: int) -> None:
        await resolved(queue.put(notice(number)))
        await _do_job(site, queue)

    return Work(step)


async def awaited_job(site: Site, name: str) -> Work:
    queue = Mails.on(await _group(site, "queue"), name)
    return site.deliveries(queue.put, [partial(_do_job, site, queue)] * site.size, to_all=False)


async def event(site: Site) -> Work:
    async def take(events: Any) -> Notice:
        return (next(events) if site.is_blocking else await anext(events)).value

    receivers = [partial(take, await site.enter(site.handle.events("notices"))) for _ in range(site.size)]
    return site.deliveries(lambda each: site.handle.execute(Shop.announce(each)), receivers, to_all=True)


async def outbox(site: Site) -> Work:
    """The handler holds back the effects until the step begins. The step ends when all are deleted."""
    group, may_send, all_sent, sent = (
        await _group(site, "outbox"),
        site.sync.Event(),
        site.sync.Event(),
        itertools.count(1),
    )

    async def send(_: Effect[Notice]) -> None:
        await resolved(may_send.wait())
        if next(sent) % site.size == 0:
            all_sent.set()

    async def prepare() -> None:
        may_send.clear()
        all_sent.clear()
        await resolved(group.execute(Mailer.send(site.size), timeout=LONG_SECONDS))

    async def step(_: int) -> int:
        may_send.set()
        await resolved(all_sent.wait())
        while (await resolved(Mailer.outbox(group).counts())).taken:
            await resolved((time if site.is_blocking else asyncio).sleep(0.002))
        return site.size

    if site.is_blocking:
        threading.Thread(
            target=run_outbox, args=(site.handle, Mailer, lambda each: finish(send(each))), daemon=True
        ).start()
    else:
        site.cleanup.callback(asyncio.create_task(run_outbox(site.handle, Mailer, send)).cancel)
    return Work(step, site.size, prepare=prepare)
