"""A mutant is a bug put in on purpose. ``mutants`` lists them, and ``mutating`` builds them."""

from dataclasses import dataclass

__all__ = ["Mutant"]


@dataclass(frozen=True, slots=True)
class Mutant:
    """One bug: a piece of a function, and its replacement."""

    name: str
    rule: str
    """The number of the rule in docs/internals/rules.md that the bug breaks, and what the bug does.

    Bugs that break no rule have a label instead: "liveness" or "repair".
    """
    place: str
    """``FILE:FUNCTION``, with a path below ``paxos/``. ``FILE`` alone stands for code outside all functions."""
    old: str
    """The piece of code to replace. It must occur exactly once in the function, and must not contain comments.

    Comments in the function itself are ignored.
    """
    new: str
    seeds: int = 300
    """The maximum number of seeds until the bug must be caught."""
    hunt: str = "cluster"
    """How to look for the bug:

    - ``search``: the guided search over schedules of the bare core, with about 100 seconds for each seed;
    - ``cluster``: campaigns of whole clusters;
    - ``groups``: campaigns of clusters with many groups;
    - ``leases``: campaigns of clusters with leases;
    - ``moves``: campaigns of clusters whose membership changes;
    - ``service``: campaigns with typed state machines, ``execute``, timers, tenants and a rolling upgrade;
    - ``files``: the same with the state on disk;
    - ``sql``: campaigns with the writers of a replicated database;
    - ``rows``: campaigns with operators who change rows;
    - ``reads``: campaigns with workers that read older versions of the rows;
    - ``purges``: campaigns with an operator who purges;
    - ``clients``: campaigns with clients whose connections break;
    - ``events SCENE``: campaigns with subscriptions or a recipe, also at such clients; SCENE is the name of a class;
    - ``idle``: idle clusters whose leader is paused, cut off or killed;
    - ``log``: random tests of a log on its disk (see ``logs``);
    - ``explore SCOPE``: every order of events in a small scope of the bare core. Some bugs of the core appear only
      there, because a log write seldom lasts for many frames. The scopes ``groups-*`` try every
      fault at every moment of two groups on one log;
    - ``changes LOAD``: the generated scopes with this load (see ``explore_changes``);
    - ``test FILE::NAME``: one test below ``tests/``, for a bug that needs a rare order of events.
    """
    more: tuple[tuple[str, str, str], ...] = ()
    """Further replacements: (place, old, new). If several checks protect a rule, the mutant removes all of them."""
    imports: str = ""
    """Lines to add at the top of the file of ``place``, for names in the new piece."""

    @property
    def file(self) -> str:
        return self.place.partition(":")[0]

    @property
    def label(self) -> str:
        """The number of the rule that the mutant breaks, "liveness" or "repair"."""
        return self.rule.partition(":")[0]
