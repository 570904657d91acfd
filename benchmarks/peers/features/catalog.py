"""The features, in the order in which they run. A name such as ``put.nested`` is a function and its argument."""

import sys
from dataclasses import dataclass

#: The default of the larger size, and its ratio to the smaller one.
ROWS, SIZE_FACTOR = 100_000, 10
#: So many tasks or threads share a load of rows. A commit of sqlite3 then has so many writes.
CALLERS = 20
LIST_CALLS, RANGE_ROWS, CALLERS_IN_A_GROUP = 100, 20, 10
COMMAND_LINE = "command line"
BLOCKING = ("blocking client", "blocking node")
ASYNCIO = ("client", "node")
INTERFACES = (ASYNCIO[1], BLOCKING[1], ASYNCIO[0], BLOCKING[0])
SQLITE, REDIS, CLICK = "sqlite3", "Redis", "click"


@dataclass(frozen=True)
class Feature:
    title: str
    peer: str
    group: str = ""
    """The group that it uses, which has the kind of that name. By default, that is the first group."""
    item: str = "call"
    counted: str = "rows"
    """The things that the size counts."""
    most: int = sys.maxsize
    """The limit of its larger size."""
    is_bulk: bool = False
    """Whether one operation handles as many items as the size says."""
    interfaces: tuple[str, ...] = INTERFACES
    yardstick: str = ""
    """Another feature, which should cost about as much."""

    def sizes(self, rows: int) -> dict[str, int]:
        large = min(rows, self.most)
        return {"small": large // SIZE_FACTOR, "large": large} if large >= SIZE_FACTOR else {"large": large}

    def groups(self, size: int) -> list[str]:
        """Returns the names of its named groups."""
        if self.counted == "groups":
            return [f"{self.group} {number}" for number in range(size)]
        return [self.group] if self.group else []

    def peer_of(self, interface: str) -> str:
        """Names the way to call the peer that matches an interface."""
        return f"{self.peer}, asyncio" if self.peer == REDIS and interface in ASYNCIO else self.peer


def _shape(name: str, title: str, most: int, like: str = "") -> dict[str, Feature]:
    return {
        f"{verb}.{name}": Feature(f"{words} {title}", SQLITE, "shapes", most=most, yardstick=like and f"{verb}.{like}")
        for verb, words in (("put", "replace"), ("get", "read"), ("change", "change a field of"))
    }


def _bulk(title: str, group: str = "", most: int = sys.maxsize, yardstick: str = "") -> Feature:
    return Feature(title, SQLITE, group, "row", most=most, is_bulk=True, yardstick=yardstick)


def _sql(title: str, item: str = "call") -> Feature:
    return Feature(f"`paxos.sql`: {title}", SQLITE, "sql", item, is_bulk=item == "row", interfaces=BLOCKING[:1])


def _command(title: str, peer: str = SQLITE, item: str = "row") -> Feature:
    return Feature(title, peer, item=item, is_bulk=item == "row", interfaces=(COMMAND_LINE,))


FEATURES = {
    "write": Feature("a lone `execute`", SQLITE),
    "read": Feature("a lone `read`", SQLITE),
    "execute_many": Feature(f"`execute_many`, lists of {LIST_CALLS}", SQLITE, item="row"),
    "read_many": Feature(f"`read_many`, lists of {LIST_CALLS}", SQLITE, item="row"),
    "get_row": Feature("`tables.get`", SQLITE),
    "read_range": Feature(f"a query for {RANGE_ROWS} rows of an index", SQLITE),
    "scan.orders": _bulk("`tables.scan` of a table"),
    "scan.by_customer": _bulk("`tables.scan` of an index"),
    "add_up": _bulk("a query that adds up a field"),
    **_shape("dataclass", "a dataclass", 10_000),
    **_shape("model", "a pydantic model", 10_000, like="dataclass"),
    **_shape("nested", "a dataclass with 10 parts", 2000),
    **_shape("nested_model", "a pydantic model with 10 parts", 2000, like="nested"),
    **_shape("text", "a row with a text of 10 KB", 1000),
    "list_all": _bulk("a query that returns many rows", "club", 10_000),
    "reward_by_key": _bulk("a command that changes rows by their keys", "club", 10_000),
    "reward_by_email": _bulk("a command that changes rows through an index", "club", 10_000, "reward_by_key"),
    "add_all": _bulk("a command that inserts its arguments", "club", 10_000),
    "add_new": _bulk("a command that inserts those that an index lacks", "club", 10_000, "add_all"),
    "sql_insert": _sql("a lone `insert`"),
    "sql_select": _sql("a `select` by key"),
    "sql_transaction": _sql("a transaction that reads and writes"),
    "sql_scan": _sql("a scan", "row"),
    "count": Feature("`Counter.add`", REDIS, "counter", counted="counters", most=10_000),
    "dict_set": Feature("`Dict.set`", REDIS, "dict", counted="keys", most=10_000),
    "dict_get": Feature("`Dict.get`", REDIS, "dict", counted="keys", most=10_000),
    "dict_items": Feature("`Dict.items`", REDIS, "dict", "key", "keys", 10_000, is_bulk=True),
    "lock": Feature("take and release a free `Lock`", REDIS, "lock", "lock", "callers", 20),
    "job": Feature("put and do a job of a `Queue`", REDIS, "queue", "job", "jobs", 10_000),
    "awaited_job.one": Feature("a job for one waiting worker", REDIS, "queue", "job", "worker", 1),
    "awaited_job.many": Feature(
        "a job for many waiting workers", REDIS, "queue", "job", "workers", 20, yardstick="awaited_job.one"
    ),
    "event": Feature("a write with an event for all subscribers", REDIS, "", "write", "subscribers", 100),
    "write_in_groups": Feature(
        f"`execute`, {CALLERS_IN_A_GROUP} in flight in each group", SQLITE, "shop", counted="groups", most=100, interfaces=ASYNCIO
    ),
    # With threads, `run_outbox` goes on until its process ends. So no call comes after it.
    "outbox": Feature("`run_outbox`", REDIS, "outbox", "job", "effects", 1000, is_bulk=True),
    "show_help": Feature("`paxos --help`", CLICK, item="run", counted="run", most=1, interfaces=(COMMAND_LINE,)),
    "status": _command("`paxos status`", CLICK, "run"),
    "script": _command("a script with one write", REDIS, "run"),
    "export.jsonl": _command("`paxos export` to JSON Lines"),
    "export.sqlite": _command("`paxos export` to SQLite"),
    "backup": _command("`paxos backup create`"),
    "restart": _command("a restart of a node"),
    "load.csv": _command("`paxos import` of CSV"),
    "load.jsonl": _command("`paxos import` of JSON Lines"),
    "new_index": _command("a restart that builds a new index"),
}  # fmt: skip


def split(name: str) -> tuple[str, list[str]]:
    """Returns the name of a feature's function, and its arguments."""
    function, *arguments = name.split(".")
    return function, arguments
