"""A small typed class that ``paxos run`` can import."""

import paxos


class Ledger(paxos.Replicated):
    emits = int
    rows: paxos.Table[str, int]

    @paxos.command
    def add(self, name: str) -> int:
        self.rows[name] = self.rows.get(name, 0) + 1
        self.emit(name, self.rows[name])
        return self.rows[name]

    @paxos.query
    def get(self, name: str) -> int:
        return self.rows.get(name, 0)
