"""The callers of the Redis service: ``RedisCluster`` as the guide sets it up, and a connection to the node on this machine."""

from typing import Any

import redis

import guide_redis
from end_to_end.faults.history import BROKEN, KEYS, REFUSED, UNKNOWN, Call, Caller, Place
from process_cluster import connect

PASSWORD = "for-tests"
#: The writes of each model. Of the lists, the first two are lists of Redis, and the others are strings.
COMMANDS = {
    "redis-lists": ["rpush", "append"],
    "redis-register": ["set", "set", "setnx", "del"],
    "redis-queue": ["rpush"] * 4 + ["lpop", "rpop", "ltrim"],
    "redis-counter": ["incrby"],
}


class Redis(Caller):
    PAUSE_SECONDS = 0.12

    def __init__(self, place: Place, name: str) -> None:
        super().__init__(place, name, "")
        self.client: Any = None
        self.unsure = 0

    def outcome_of(self, error: Exception, call: Call) -> str:
        if type(error) is redis.ResponseError:
            word = str(error).rpartition("of pipeline caused error: ")[2].split()[0]
            return {"UNAVAILABLE": REFUSED, "UNKNOWN": UNKNOWN}.get(word, BROKEN)
        return (
            UNKNOWN
            if isinstance(error, redis.RedisError | redis.exceptions.RedisClusterException | OSError)
            else BROKEN
        )

    def once(self) -> None:
        # Except in "redis-lists", each unknown write multiplies the search, so a caller makes at most one in a part.
        model = self.choose.choice(list(COMMANDS))
        reads = self.choose.random() < 0.4 or (self.unsure == self.part and model != "redis-lists")
        call = self.send(model, "read" if reads else self.choose.choice(COMMANDS[model]))
        if call.writes and call.outcome == UNKNOWN:
            self.unsure = self.part

    def send(self, model: str, kind: str) -> Call:
        self.model = model
        with self.attempt(kind) as call:
            if self.client is None and self.name == "RedisCluster":
                self.client = guide_redis.connect(self.place.redis, password=PASSWORD)
            elif self.client is None:
                self.client = connect(*self.place.redis[0], 3, PASSWORD)
            names = [f"{{{model}-{call.part}}}{key}" for key in KEYS]
            (self.read if kind in ("read", "final") else self.write)(call, names)
        if call.outcome == UNKNOWN and self.name != "RedisCluster":
            self.client = (
                None  # a new one connects before its write is recorded, so a dead node causes no unknown writes
            )
        return call

    def read(self, call: Call, names: list[str]) -> None:
        def get(client: Any, key: int) -> Any:
            return (
                client.lrange(names[key], 0, -1)
                if "rpush" in COMMANDS[self.model] and key < 2
                else client.get(names[key])
            )

        if call.kind == "final":
            with self.client.pipeline(transaction=True) as together:
                for key in KEYS:
                    get(together, key)
                found = dict(enumerate(together.execute()))
        else:
            key = self.choose.choice(KEYS) if self.model == "redis-lists" else 0
            found = {key: get(self.client, key)}
        for key, value in found.items():
            call.step("read", key, (b"".join(value) if isinstance(value, list) else value or b"").decode())

    def write(self, call: Call, names: list[str]) -> None:
        def announced(do: str, key: int, text: object) -> tuple[str, object]:
            call.step(do, key, text)
            self.record(call)
            return names[key], text

        key = self.choose.randrange(2) if self.model == "redis-lists" else 0
        match call.kind:
            case "rpush":
                call.step("items", key, self.client.rpush(*announced("append", key, call.item)))
            case "append":
                call.step("bytes", key + 2, self.client.append(*announced("append", key + 2, call.item)))
            case "lpop" | "rpop":
                element = self.client.execute_command(call.kind.upper(), announced(call.kind, 0, "?")[0])
                call.steps[0]["text"] = (element or b"").decode()
            case "ltrim":
                assert self.client.ltrim(announced("lpop", 0, "?")[0], 1, -1)
            case "incrby":
                call.step("read", 0, self.client.incrby(*announced("add", 0, self.choose.choice([1, 1, 3]))))
            case "set":
                assert self.client.set(*announced("set", 0, call.item))
            case "setnx":
                call.step("exists", 0, not self.client.set(*announced("setnx", 0, call.item), nx=True))
                call.steps.reverse()  # the reply tells of the state before the write
            case "del":
                call.step("exists", 0, bool(self.client.delete(announced("set", 0, "")[0])))
                call.steps.reverse()
