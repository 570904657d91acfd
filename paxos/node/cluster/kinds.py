"""The user's code on a node: the state machines of the first group, and those of each kind of named groups.

A *kind* is a name for a factory of state machines. The *first group*, with the id 0, has the kind ``FIRST``. The *class* of a
kind is the schema of its typed state machines, which the cluster must record; see known_schemas.py.
"""

import functools
from collections.abc import Mapping

from paxos.errors import ConfigError
from paxos.group.system.agreed import FIRST
from paxos.group.system.group_names import checked_name
from paxos.logger import logger
from paxos.machine.context import copy_decimal_context, decimal_for_init
from paxos.machine.inspection import known_versions
from paxos.machine.statemachine import (
    NoMachine,
    StateMachine,
    StateMachineFactory,
    belongs_on_all_nodes,
    check_storage,
    make_machines,
    unwrapped,
)
from paxos.node.cluster.extension import OwnSchema, schema_of


def _classes(factory: object) -> list[type[StateMachine] | None]:
    """Returns the class of each state machine that a factory makes. None: unknown until the factory is called."""
    if isinstance(factory, Mapping):
        return [each for make in factory.values() for each in _classes(make)]
    while isinstance(factory, functools.partial):
        factory = factory.func
    return [factory if isinstance(factory, type) and issubclass(factory, StateMachine) else None]


def _data_of(machines: Mapping[int, StateMachine]) -> set[int]:
    """Returns the id() of these objects, and of the containers in their attributes."""
    values = [value for machine in machines.values() for value in [*getattr(machine, "__dict__", {}).values()]]
    return {*map(id, machines.values()), *(id(value) for value in values if isinstance(value, list | dict | set))}


class Kinds:
    """The arguments ``state_machine`` and ``kinds`` of :meth:`paxos.Node.open`. Raises ConfigError if they are not valid."""

    def __init__(
        self, state_machine: StateMachineFactory | None, kinds: Mapping[str, StateMachineFactory] | None = None
    ) -> None:
        self.check_mapping(kinds)
        if state_machine is None and not kinds:
            raise ConfigError("a node needs state_machine=, or kinds= for its groups")
        named = {checked_name("kinds=: kind", kind): make for kind, make in (kinds or {}).items()}
        self._factories = {FIRST: NoMachine if state_machine is None else state_machine, **named}
        #: Typed calls keep the settings that the opener of the node has now.
        self.decimal_context = copy_decimal_context()
        #: The versions of the rules that this node knows, for each kind of named groups.
        self.versions = {kind: known_versions(make) for kind, make in named.items()}
        #: The class of each kind, or None for bytes. A kind is missing if its factory has raised an exception.
        self.classes: dict[str, OwnSchema | None] = {}
        self._spare: dict[
            str, dict[int, StateMachine]
        ] = {}  # by kind: the objects that `learn` has made, until a group takes them
        self._made_classes: dict[str, list[type[StateMachine]]] = {}  # a factory shows them only in its objects
        self._of_first: dict[int, StateMachine] = {}

    def learn_all(self) -> None:
        """Finds out the classes of all kinds. Raises ConfigError if a class has a mistake."""
        for kind in self.versions:
            try:
                self.learn(kind)
            except Exception as error:
                if isinstance(error, ConfigError) and None not in _classes(self._source(kind)):
                    raise
                logger.warning("the kind %r has raised %r, so its schema is not known", kind, error)

    def learn(self, kind: str) -> None:
        """Finds out the class of a kind, unless it is known. Propagates any exception from the user's factory.

        A function shows its class only in an object. If it has made one, the first group of the kind reuses it.
        """
        if kind in self.classes:
            return
        source = self._source(kind)
        if all([each is not None and each.commands_of is None for each in _classes(source)]):
            for each in filter(None, _classes(source)):
                check_storage(each)
            self.note_class(kind, None)
            return
        with decimal_for_init(self.decimal_context):
            machines = make_machines(source)
        self._made_classes[kind] = [type(unwrapped(machine)) for machine in machines.values()]
        self.check_versions(kind, self._factories[kind], machines)
        self._spare[kind] = machines
        self.note_class(kind, schema_of(machines))

    def note_class(self, kind: str, own: OwnSchema | None) -> None:
        self.classes = self.classes | {kind: own}  # a new dict, because other threads read it

    def needs_all_nodes(self, kind: str) -> bool:
        """Whether programs expect the groups of a kind at their own node. Raises ConfigError if this node lacks the kind."""
        self.factory(kind)
        classes = [*_classes(self._source(kind)), *self._made_classes.get(kind, ())]
        return any(each is not None and belongs_on_all_nodes(each) for each in classes)

    def machine_classes(self) -> list[type[StateMachine]]:
        """Returns the classes of all state machines, once the first group is made. Returns none if a factory has failed."""
        if self.versions.keys() - self.classes.keys():
            return []
        named = [self._made_classes.get(kind) or _classes(self._source(kind)) for kind in self.versions]
        return [*map(type, self._of_first.values()), *(cls for classes in named for cls in classes if cls)]

    def _source(self, kind: str) -> StateMachineFactory:
        """Returns the factory from which :meth:`learn` gets an object. The simulator replaces this method."""
        return self._factories[kind]

    @staticmethod
    def check_mapping(kinds: object) -> None:
        """Raises ConfigError if ``kinds`` is neither a mapping nor None."""
        if not isinstance(kinds, Mapping | None):
            raise ConfigError(f"kinds={kinds!r:.80} must give each state machine a name, as in kinds={{'shop': Shop}}")

    def factory(self, kind: str) -> StateMachineFactory:
        """Returns the user's factory for a kind. Raises ConfigError if this node does not know the kind."""
        if kind not in self._factories:
            raise ConfigError(f"kinds= has no {kind!r} on this node, only {sorted(self.versions)}")
        return self._factories[kind]

    def stand_in(self, kind: str) -> StateMachineFactory:
        """Returns a factory of state machines that have the ids of this kind, but do nothing."""
        factory = self._factories.get(kind)
        return dict.fromkeys(factory, NoMachine) if isinstance(factory, Mapping) else NoMachine

    def make(self, group: int, kind: str, factory: StateMachineFactory) -> dict[int, StateMachine]:
        """Returns the state machines for the group with this id. The simulator replaces this method."""
        spare = self._spare.pop(kind, None) if factory is self._factories.get(kind) else None
        if all(each is not None and each.commands_of for each in _classes(factory)):
            # Make new objects of a typed class, because the spare's __init__ may have read the clock weeks ago. The spare of
            # a factory function is used, because the node calls such a function only once for each group.
            spare = None
        machines = spare or make_machines(factory)
        if not group:
            self._of_first = machines
        elif kind == FIRST and _data_of(machines) & _data_of(self._of_first):
            raise ConfigError(
                "state_machine= must make a new object in each call, with its own lists, dicts and sets. Otherwise a copy "
                "might overwrite the live state"
            )
        self.check_versions(kind, factory, machines)
        return machines

    def check_versions(self, kind: str, factory: StateMachineFactory, machines: Mapping[int, StateMachine]) -> None:
        """Raises ConfigError if new state machines support different versions from those reported for their kind."""
        made = known_versions({id_: type(machine) for id_, machine in machines.items()})
        if factory is self._factories.get(kind) and made != self.versions.get(kind, made):
            raise ConfigError(
                f"kinds=: the function for {kind!r} must name the versions of its state machines before it is called. "
                "Write `function.versions = YourClass.versions`, or use the class, or functools.partial"
            )
