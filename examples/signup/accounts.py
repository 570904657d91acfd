"""The state of the service. The nodes and the workers import this module."""

from dataclasses import dataclass
from datetime import UTC, datetime

import paxos
from paxos.recipes import Lock


@dataclass
class User:
    salt: bytes
    password_hash: bytes
    joined: datetime


class EmailTaken(Exception):
    pass


class Accounts(Lock):  # a paxos.Replicated that also has locks
    local_queries = True  # the queries are short, so the workers may run them
    users: paxos.Table[str, User]  # by e-mail address
    by_joined = paxos.Index[User]("users", "joined")

    @paxos.command(raises=EmailTaken)
    def sign_up(self, email: str, salt: bytes, password_hash: bytes) -> datetime:
        if email in self.users:
            raise EmailTaken(f"{email} already has an account")
        self.users[email] = User(salt, password_hash, datetime.now(UTC))
        return self.users[email].joined

    @paxos.query
    def user(self, email: str) -> User | None:
        return self.users.get(email)

    @paxos.query(local=False)  # this one may read many rows
    def joined_since(self, time: datetime) -> int:
        return sum(1 for _ in self.by_joined.keys(start=(time,)))
