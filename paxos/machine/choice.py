"""Finds the state machine for a call without ``machine``. A command or query goes to the state machine of its class."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from paxos.errors import ConfigError
from paxos.machine._calls import Query
from paxos.machine.calls import Command, calls_of, wrong_machine
from paxos.machine.statemachine import StateMachine, validates


def machine_id(machine: object) -> int:
    """Returns the argument ``machine`` as a plain int. Raises TypeError if it is not an integer."""
    if not isinstance(machine, int):
        raise TypeError(f"machine={machine!r} must be the id of a state machine, or None")
    return int(machine)


def class_names(values: Iterable[object]) -> set[str]:
    """Returns the names of the classes whose commands or queries are among ``values``."""
    return {value.method.owner_name for value in values if isinstance(value, Command | Query)}


class Choice:
    """Chooses among the state machines of one group. It compares classes by name, because a client sends only names."""

    __slots__ = ("_found", "_machines", "only", "validating")

    def __init__(self, machines: Mapping[int, StateMachine]) -> None:
        self._machines = machines
        self._found: dict[type | bytes, int] = {}  # by the class of a single command or query, or by its name
        #: The id of the state machine, if there is only one.
        self.only = next(iter(machines)) if len(machines) == 1 else None
        #: The ids of the state machines that have ``validate``.
        self.validating = frozenset(id_ for id_, machine in machines.items() if validates(machine))

    def of(self, values: Sequence[object], machine: int | None) -> int:
        """Returns the id of the state machine for all values or queries of a call. ``machine`` is the caller's choice.

        Raises ConfigError if several state machines could be meant, and TypeError if none has the class.
        """
        if machine is not None:
            return machine_id(machine)
        if self.only is not None:
            return self.only
        if len(values) != 1 or not isinstance(call := values[0], Command | Query):
            return self._find(class_names(values), bool(values))
        if (owner := call.method.owner) not in self._found:
            self._found[owner] = self._find([call.method.owner_name], True)
        return self._found[owner]

    def of_client(self, names: Collection[str], any_values: bool, machine: int | None) -> int:
        """Like :meth:`of`, for a client's call. ``names`` is the result of :func:`class_names`, and is validated too."""
        if machine is None:
            machine = self._find(names, any_values) if self.only is None else self.only
        if (there := self._machines.get(machine)) is not None:  # otherwise the group refuses the call
            owner = there.commands_of
            for name in names:
                if owner is None or name not in calls_of(owner).accepted_names:
                    raise wrong_machine(f"this call of {name}", there)
        return machine

    def of_request(self, classes: bytes, any_values: bool, machine: bytes) -> int:
        """Like :meth:`of_client`, for the arguments as a client sends them."""
        if not machine and classes in self._found:
            return self._found[classes]
        names = classes.decode().split()
        found = self.of_client(names, any_values, int(machine) if machine else None)
        if not machine and names == [classes.decode()]:  # a state machine accepts this name, so the cache stays small
            self._found[classes] = found
        return found

    def of_subscriber(self, machine: int | type | None, names: Collection[str] = ()) -> int | None:
        """Returns the id of the state machine whose events a subscriber wants. None means all state machines.

        A client sends ``names`` in place of a class.
        """
        if isinstance(machine, type):
            return self.of_client([calls_of(machine).name], True, None)
        return self.of_client(names, True, machine) if names else machine

    def _find(self, names: Collection[str], any_values: bool) -> int:
        """Returns the state machine that accepts all these classes. ``any_values``: the call is not an empty batch."""
        if not names:
            if any_values:
                raise ConfigError(
                    f"this group has several state machines, so bytes need machine=. It has {self._listed()}. A command or query "
                    "needs none: call its method on the class, as in Bank.deposit('alice', 1)"
                )
            return next(iter(self._machines))
        owners = {id_: each.commands_of for id_, each in self._machines.items() if each.commands_of is not None}
        candidates = [id_ for id_, owner in owners.items() if calls_of(owner).accepted_names.issuperset(names)]
        # A subclass also accepts the calls of its base. But an object of exactly the named class has priority.
        candidates = [id_ for id_ in candidates if calls_of(owners[id_]).name in names] or candidates
        if len(candidates) == 1:
            return candidates[0]
        calls = " and ".join(sorted(names))
        if candidates:
            raise ConfigError(
                f"the state machines {candidates} of this group all take calls of {calls}: name one with machine="
            )
        hint = ". All values of one call go to one state machine" if len(names) > 1 else ""
        raise TypeError(f"no state machine of this group takes calls of {calls}. It has {self._listed()}{hint}")

    def _listed(self) -> str:
        return ", ".join(
            f"{id_}: {getattr(each.commands_of, '__name__', 'bytes')}" for id_, each in self._machines.items()
        )
