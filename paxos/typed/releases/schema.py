"""The *schema* of a release: its description, its checksum, and whether it may follow the earlier ones (rule 84).

A schema covers all typed state machines of one *kind*, the type of a group. For each kind, the cluster has *recorded schemas*.
node/cluster/known_schemas.py records the schema of its node only after :meth:`Schema.validate` has passed. That reads no row;
verdict.py decides on the rows of each group.

For example, all nodes run release 1. Release 2 adds ``Order.public: bool = True``, reaches one node, and is taken back. It is
*withdrawn*. Release 3 must now pass these checks:

    check         against                               refuses, for example
    types         the *union* of releases 1 and 2       ``public: str``, because release 2 may have stored a bool there
    names         release 1, which most members run     an ``Order`` without ``price``, unless it retires that name
    defaults      the first default in the union        ``public: bool = False``, because the old rows would still show True
    constants     release 1                             ``fee: int = 25`` after ``fee: int = 10``, if no method assigns it
    drops         the names that were dropped           a new ``Order.note``, because a restore could revive the old values

The checks cover each class that the state of any release has named, because a row may still have its objects under ``Any``.
A lone node and a restored cluster only warn of names and defaults, unless a new name may stand for a lost one.
typed/tables/changes.py compares types and names.

**The checksum** identifies a schema, and is the same on every Python. It covers stored names, types, defaults, indexes, events,
backfills and signatures, but no bodies of methods. Its first half leaves out the values of the defaults. Schemas with the same
first half are *variants*, and count as one release. So a default such as ``datetime.now()`` does not make each start a release.
"""

import enum
import hashlib
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec

from paxos.errors import SchemaDiffers, kind_title, listed
from paxos.group.system.recorded_schemas import VARIANT_MARK, RecordedSchemas, are_variants, other_machines
from paxos.machine.statemachine import StateMachine
from paxos.node.cluster.extension import ClusterHost
from paxos.typed.codec.annotations import Annotations
from paxos.typed.codec.classes import EXTRA, describe, is_foreign, tuple_fields, type_name
from paxos.typed.codec.hints import is_typed_dict
from paxos.typed.codec.texts import exact
from paxos.typed.declarations import rules_of
from paxos.typed.releases.data_drops import DataDrops
from paxos.typed.releases.defaults import differs_at_each_start, has_literal, is_assigned
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.declared import indexes_of
from paxos.typed.tables.dropping import droppable, full_name, holders_of, state_names, title_of
from paxos.typed.tables.lacked_fields import default_of
from paxos.typed.tables.names import (
    ROOT,
    TYPED_DICT,
    Names,
    StoredPart,
    bound_by,
    decode_names,
    encode_names,
    field_in_code,
    fields_in,
    names_of,
    union_of,
    without_defaults,
)
from paxos.typed.tables.recorded_backfills import BACKFILLS_FORMAT, Role, backfilled_tables, backfills_of, roles_in

GUIDE: Final = "`paxos help change-your-code`"

#: The stored names of a class and of one of its fields. An attribute of the state machine has the class ROOT.
_Field = tuple[str, str]


class Schema:
    """The schema of one release. ``owners`` has the Python class of each state machine, by its id."""

    def __init__(self, owners: Mapping[int, type]) -> None:
        self.owners = owners
        self.machines = tuple(owners)
        self.description = encode_names({id_: names_of(owner) for id_, owner in owners.items()})
        bare_names = encode_names({id_: without_defaults(names_of(owner)) for id_, owner in owners.items()})
        bare_declarations = [declarations_of(owner, default_text=lambda _: "...") for owner in owners.values()]
        first_half = _checksum_of(bare_names, *bare_declarations)
        second_half = _checksum_of(self.description, *map(declarations_of, owners.values()))
        self.checksum = first_half + VARIANT_MARK + second_half
        self.needs = {
            f"{owner.__name__}.{name}": BACKFILLS_FORMAT for owner in owners.values() for name in backfills_of(owner)
        }

    def validate(self, kind: str, known: RecordedSchemas, *, lone: bool = False) -> list[str]:
        """Returns the warnings for this new schema, or raises SchemaDiffers. ``lone``: the cluster is one node on loopback."""
        if not known.revision:
            return []  # this is the first schema of its kind
        if (refusal := other_machines(kind, known, self.machines)) is not None:
            raise refusal
        return [warning for check in self._checks(kind, known) for warning in check.run(lone=lone)] + [
            f"an earlier release has relied on the backfill {name}, so it may not run again. If it must, rename it"
            for id_, owner in self.owners.items()
            for name in self._inherited(known, id_).keys() & backfilled_tables(owner)
        ]

    def description_in(self, known: RecordedSchemas) -> str:
        """Returns the description to record. It also has the role of this schema in each backfill, if any (rule 101)."""
        if variants := known.variants(self.checksum):
            return self.description + "".join(variants[0].description.partition("\n")[1:])
        roles = {
            id_: found for id_ in self.owners if (found := self._inherited(known, id_) | self._declared(known, id_))
        }
        return f"{self.description}\n{msgspec.json.encode(roles).decode()}" if roles else self.description

    def _declared(self, known: RecordedSchemas, id_: int) -> dict[str, Role]:
        """A new method comes with the names that were added last, since its field may be from the release before."""
        own, earlier = state_names(names_of(self.owners[id_])), [each.description for each in known.schemas.values()]
        added = next(filter(None, (own - state_names(decode_names(each)[id_]) for each in reversed(earlier))), ())
        came = {name: role.fields for each in earlier for name, role in roles_in(each).get(id_, {}).items()}
        return {
            name: Role("method", came.get(name, sorted(added))) if each.table else Role("filled", came.get(name, []))
            for name, each in backfills_of(self.owners[id_]).items()
        }

    def _inherited(self, known: RecordedSchemas, id_: int) -> dict[str, Role]:
        """A new schema *inherits* from that of most members. So it can drop ``filled()``, and a rollback still works."""
        before = known.schemas[known.of_majority()].description if known.schemas else self.description
        names = state_names(decode_names(before)[id_]), state_names(names_of(self.owners[id_]))
        return {name: heir for name, each in roles_in(before).get(id_, {}).items() if (heir := each.of_heir(*names))}

    def names_in_the_way(self, kind: str, known: RecordedSchemas) -> list[str]:
        """Returns the names that an operator must drop, so that this schema fits at a lone node."""
        return [title for check in self._checks(kind, known) for title in check.names_in_the_way()]

    def union_with(self, known: RecordedSchemas) -> str:
        """Returns the kind's union with this new schema."""
        if not known.revision:
            return self.description
        unions = decode_names(known.union)
        for id_, owner in self.owners.items():
            union = union_of(unions[id_], names_of(owner))
            unions[id_] = union
            # A field may get its first default in a later release. The rows that lack the field then show that one.
            for (class_name, name), own in fields_in(bound_by(union, names_of(owner))).items():
                part = union[class_name].parts[name]
                if own.default and not part.default:
                    union[class_name].parts[name] = msgspec.structs.replace(part, default=own.default)
        return encode_names(unions)

    def new_drops(self, host: ClusterHost) -> DataDrops:
        return DataDrops(host)

    def _checks(self, kind: str, known: RecordedSchemas) -> list[_MachineCheck]:
        return [_MachineCheck(self, id_, kind, known) for id_ in self.machines]


class _MachineCheck:
    """Compares one state machine of a new schema with the recorded schemas of its kind."""

    def __init__(self, schema: Schema, machine: int, kind: str, known: RecordedSchemas) -> None:
        self.machine, self._kind, self._known = machine, kind, known
        self._owner = schema.owners[machine]
        self._dropped = {each.name for each in known.drops if each.machine == machine}
        self._union = decode_names(known.union)[machine]
        self._own = bound_by(self._union, names_of(self._owner))
        self._changes = Changes(self._union, self._owner)
        self._variants = [self._names_in(each.description) for each in known.variants(schema.checksum)]
        #: The names in the schema that most members run. None: a drop has made the cluster forget all schemas.
        self._majority: Names | None = None
        if known.schemas:
            self._majority = self._names_in(known.schemas[known.of_majority()].description)

    def _names_in(self, description: str) -> Names:
        return bound_by(self._union, decode_names(description)[self.machine])

    def run(self, *, lone: bool) -> list[str]:
        """Returns the warnings, or raises SchemaDiffers."""
        title = f"{self._owner.__name__} does not fit the recorded schemas of {kind_title(self._kind)} (see {GUIDE})"
        is_restored = bool(self._known.restored_from)
        only_warns = lone or is_restored
        try:
            self._changes.check_types()
            reasons = ".\n".join([*self._name_errors(), *self._default_errors()])
            if only_warns and self._renamed_fields():
                raise TypeError(reasons)
            if only_warns:  # a missing default is among the errors about names, but no node can run without it
                self._changes.check_defaults()
            elif reasons:
                raise TypeError(reasons)
            if errors := [*self._skipped_release(), *self._constant_errors(), *self._reuse_errors()]:
                raise TypeError(".\n".join(errors))
        except TypeError as error:
            raise SchemaDiffers(f"{title}: {error}") from None
        warnings = [
            f"the default of {full_name(*field)} seems to differ at each start, and the existing data keep its first value. "
            "If you have corrected it, give the field another name"
            for field in self._changed_defaults()
            if self._varies(field)
        ]
        if reasons and is_restored:
            warnings.append(
                f"a restored cluster takes this schema, but a deployment would refuse it. {title}: {reasons}"
            )
        elif reasons and self._known.members:  # a drop may have forgotten the previous schema
            warnings.append(f"a lone node takes this schema, but a cluster would refuse it. {title}: {reasons}")
        return warnings

    def names_in_the_way(self) -> list[str]:
        names = self._replaced_names()[0] | {name for name, _ in self._changed_constants()}
        incompatible = [(class_name, name, name) for class_name, name in self._changes.incompatible_parts()]
        for class_name, old, new in [*incompatible, *self._renamed_fields()]:
            names |= {full_name(class_name, old)} & droppable(self._union)
            if class_name == ROOT:
                continue
            # No row would have a value for a field without a default, so the rows must go, too.
            if self._union[class_name].sort == TYPED_DICT or not self._own[class_name].parts[new].default:
                names |= holders_of(self._union, class_name)
        return [title_of(self._kind, self._known.machines, self.machine, name) for name in sorted(names)]

    # -- names

    def _name_errors(self) -> Iterator[str]:
        if self._majority is None or self._variants:  # with a recorded variant, this is a restart or a rollback
            return
        try:
            Changes(_without_dropped_names(self._majority, self._union), self._owner).check_release()
        except TypeError as error:
            yield str(error)

    def _renamed_fields(self) -> list[tuple[str, str, str]]:
        """Returns a class, a name that it has lost without retiring it, and a name of the same type that no release has had."""
        # Without members, a drop has made the cluster forget the previous schema.
        if self._majority is None or self._variants or not (self._known.members or self._known.restored_from):
            return []
        lost, added = state_names(self._majority) - state_names(self._own), self._added_names()
        return [
            (class_name, old_name, new_name)
            for class_name, own in self._own.items()
            for old_name, old in self._majority.get(class_name, own).parts.items()
            if full_name(class_name, old_name) in lost and old_name not in own.retired
            for new_name, new in own.parts.items()
            if full_name(class_name, new_name) in added and (old.sort, old.type) == (new.sort, new.type)
        ]

    def _added_names(self) -> set[str]:
        return state_names(self._own) - droppable(self._union)

    def _replaced_names(self) -> tuple[set[str], set[str]]:
        """Returns the names that the first schema after a restore hides, and those that it adds, if it does both."""
        if not self._known.restored_from or self._majority is None or self._variants:
            return set(), set()
        hidden, added = state_names(self._majority) - state_names(self._own), self._added_names()
        return (hidden, added) if hidden and added else (set(), set())

    def _skipped_release(self) -> Iterator[str]:
        hidden, added = self._replaced_names()
        if hidden:
            yield (
                f"it does not show {listed(sorted(hidden))}, and the restored data have no values for {listed(sorted(added))}. "
                "First start the release of the backup, or one that has both sets of names. Let it move "
                "the data, and then deploy this release. For a mere rename, use @paxos.stored_as"
            )

    def _reuse_errors(self) -> Iterator[str]:
        """A lone node is exempt, because a drop is its way to change a type, and to empty a table."""
        reused = self._added_names() & self._dropped if len(self._known.members) > 1 else ()
        for class_name, own in self._own.items():
            for name in [each for each in own.parts if full_name(class_name, each) in reused and each != EXTRA]:
                yield (
                    f"{full_name(class_name, name)} was dropped, and the restore of an older backup would show its old values. "
                    f"Use another name: write {self._changes.new_stored_name(class_name, name, self._dropped)} above the class"
                )

    # -- defaults

    def _changed_constants(self) -> Iterator[tuple[str, StoredPart]]:
        """Yields the attributes that have another literal, although no method assigns them. A rollback changes none."""
        earlier = [names[ROOT].parts for names in (self._union, self._majority, *self._variants) if names]
        for name, part in self._own[ROOT].parts.items():
            defaults = {parts[name].default for parts in earlier if name in parts} - {""}
            is_changed = defaults and part.default not in defaults
            if is_changed and has_literal(self._owner, part.name) and not is_assigned(self._owner, part.name):
                yield name, part

    def _constant_errors(self) -> Iterator[str]:
        for name, part in self._changed_constants():
            yield (
                f"{self._owner.__name__}.{part.name} is stored, so the existing groups would keep their value, and ignore the "
                f'new one. For a constant, annotate it as ClassVar, and write @paxos.retired("{name}") above the class. For the '
                "first value of new groups, assign it in __init__"
            )

    def _default_errors(self) -> Iterator[str]:
        """Refuses a default that seems to correct that of a withdrawn release. The old rows would ignore it."""
        fields = [field for field in self._changed_defaults() if not self._varies(field)]
        known = self._known
        if fields and any(not are_variants(each, known.of_majority()) for each in known.members.values()):
            yield "A release counts as withdrawn while most nodes lack it. If you are still deploying one, finish that first"
        for field in fields:
            yield self._changes.explain_withdrawn_default(*field, self._dropped)
        if fields and self._variants:
            yield "If that default differs at each start, such as a random text or date.today(), also replace it by a constant"

    def _changed_defaults(self) -> Iterator[_Field]:
        """Yields the fields that are new to the majority, but for which the older rows would show another default."""
        recorded, variants = fields_in(self._union), [*map(fields_in, self._variants)]
        for field, own in fields_in(self._own).items():
            first = recorded.get(field, own)
            rows_show_other = first.may_lack and first.default not in ("", own.default)
            was_accepted = any(each[field].default == own.default for each in variants)
            if rows_show_other and not was_accepted and self._is_new_to_majority(*field):
                yield field

    def _is_new_to_majority(self, class_name: str, name: str) -> bool:
        """Whether only a withdrawn release has had the field, like ``public`` above. Another field may change its default."""
        if self._majority is None:
            return False
        if (running := self._majority.get(class_name)) is None:
            return True
        # A decorator that has outlived the drop of its name says nothing about the next use of that name.
        is_retired = name in running.retired and full_name(class_name, name) not in self._dropped
        return not (is_retired or name in running.parts)

    def _varies(self, field: _Field) -> bool:
        return differs_at_each_start(default_of(*field_in_code(self._owner, *field)))


def _without_dropped_names(names: Names, union: Names) -> Names:
    """Returns ``names`` without the retired names whose data an operator has dropped. The next release need not retire them."""
    return {
        class_name: msgspec.structs.replace(
            each, retired=[name for name in each.retired if name in union.get(class_name, each).parts]
        )
        for class_name, each in names.items()
    }


def schema_of(machines: Mapping[int, StateMachine]) -> Schema | None:
    """Returns the schema of these state machines, or None if none has a typed class."""
    owners = tuple((id_, owner) for id_ in sorted(machines) if (owner := machines[id_].commands_of) is not None)
    if not owners:
        return None
    return _schemas.get(owners) or _schemas.setdefault(owners, Schema(dict(owners)))


#: Callers compare schemas by identity. So if two threads make the same one, both must get the first.
_schemas: Final[dict[tuple[tuple[int, type], ...], Schema]] = {}


# -- the checksum. A change of these texts gives each schema another one, so all recorded schemas would count as other releases


def _checksum_of(*parts: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(parts, order="sorted"), digest_size=8).hexdigest()


def declarations_of(owner: type, default_text: Callable[[object], str] = exact) -> dict[str, str]:
    """Returns a text for each declaration of a class, under a key such as ``class Order/field note``."""
    rules = rules_of(owner)
    found = {
        f"attribute {name}": shape.text + _default_suffix(owner, name, default_text)
        for name, shape in rules.attributes.items()
    }
    for index in indexes_of(owner):
        unique = ", unique" if index.unique else ""
        found[f"index {index.name}"] = f"{index.table} by {', '.join(index.fields)}{unique}"
    for noun, calls in ("command", rules.commands), ("query", rules.queries):
        for name, method in calls.methods.items():
            found[f"{noun} {name}"] = f"a {noun} that returns {method.signature.result.text}"
            for each in method.signature.parameters.values():
                default = "" if each.required else f" = {default_text(each.default)}"
                found[f"{noun} {name}/parameter {each.name}"] = each.shape.text + default
    found |= {f"event {shape.text}": "an event" for shape in rules.events.values()}
    found |= {f"backfill {name}": backfilled_tables(owner).get(name, "") for name in backfills_of(owner)}
    for seen in rules.asked, rules.stored:
        found |= {f"alias {name}": text for name, text in seen.aliases.items()}
        for cls in {**seen.classes, **seen.fields}:
            found.update(_class_entries(f"class {type_name(cls)}", cls, seen, default_text))
    return found


def _class_entries(
    key: str, cls: type, annotations: Annotations, default_text: Callable[[object], str]
) -> Iterator[tuple[str, str]]:
    if is_foreign(cls):
        yield key, "a class of a library"
    elif issubclass(cls, enum.Enum):
        yield key, "an enum of flags" if issubclass(cls, enum.Flag) else "an enum"
        yield from ((f"{key}/member {name}", exact(each._value_)) for name, each in cls.__members__.items())
    else:
        description = None if is_typed_dict(cls) else describe(cls)
        bases = sorted(
            type_name(base) for base in cls.__mro__[1:] if base in annotations.classes and not is_foreign(base)
        )
        derived = "".join(f", derived from {name}" for name in bases if name != type_name(cls))
        yield key, "a TypedDict" if description is None else description.style + derived
        if items := tuple_fields(cls):
            yield f"{key}/order", ", ".join(items)  # an index may sort by such tuples
        for name, shape in annotations.fields[cls].items():
            yield (
                f"{key}/field {name}",
                shape.text + ("" if description is None else _default_suffix(cls, name, default_text)),
            )


def _default_suffix(cls: type, name: str, default_text: Callable[[object], str]) -> str:
    defaults = describe(cls).defaults
    return f" = {default_text(defaults[name]())}" if name in defaults else ""
