"""Runs clusters of real processes under faults, and lets Porcupine check what their callers have seen.

It needs Linux and Go. Partitions also need root and ip. The exit status is 0 only if all checks have passed.
"""

import argparse
import contextlib
import itertools
import math
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import netns
import shim
from end_to_end.faults import checker
from end_to_end.faults.life import Life
from end_to_end.faults.machines import ZONES, Machines, make_releases
from end_to_end.faults.rounds import FAULTS, NEED_ZONES, PARTITIONS, PROCEDURES, play

#: A cluster is checked after so many seconds, or when it has no addresses left for new machines. Then a new one begins.
LIFE_SECONDS = 180
MACHINES = 10


class Deck:
    """No fault comes again before all others have come. The same holds for the procedures."""

    def __init__(self, names: Sequence[str], seed: int) -> None:
        self.names, self.choose = names, random.Random(seed)
        self.faults: list[str] = []
        self.procedures: list[str] = []
        self.rounds = 0

    def shuffled(self, known: Mapping[str, object]) -> list[str]:
        return sorted((name for name in known if name in self.names), key=lambda _: self.choose.random())

    def draw(self, release: int, young: bool) -> list[str]:
        self.rounds += 1
        self.faults, self.procedures = (
            self.faults or self.shuffled(FAULTS),
            self.procedures or self.shuffled(PROCEDURES),
        )
        # The first rounds have more faults, so that a short run meets all kinds.
        count = 3 if self.rounds <= 7 else self.choose.choice([1, 1, 2])
        drawn, self.faults = self.faults[:count], self.faults[count:]
        # While the members change, the harness could not tell which disks a majority needs.
        if self.procedures and "lost_disk" not in drawn and (not drawn or count == 3 or self.choose.random() < 0.3):
            if young:  # a cluster should meet some faults with its first number of voters
                self.procedures.sort(key="resize".__ne__)
            name = self.procedures.pop()
            drawn.append(("deploy", "rollback")[release - 1] if name in ("deploy", "rollback") else name)
            if drawn[-1] == "deploy":  # the rollback comes next, while this cluster lives
                self.procedures.sort(key=("deploy", "rollback").__contains__)
        return drawn


def prepare(folder: Path) -> None:
    checker.build(folder)
    shim.build(folder)
    make_releases(folder)


@contextlib.contextmanager
def living(
    base: Path, seed: int, counts: Mapping[str, Counter[str]], *, direct: bool = True, slow: bool = False
) -> Iterator[Life]:
    with contextlib.ExitStack() as stack:
        network = None if netns.missing() else stack.enter_context(netns.Network(MACHINES))
        yield Life(stack.enter_context(contextlib.closing(Machines(base, network, seed, direct, slow))), counts)


def run(folder: Path, given: argparse.Namespace, counts: Mapping[str, Counter[str]]) -> None:
    prepare(folder)
    deck, began, number = Deck(given.faults, given.seed), time.monotonic(), 0
    span = given.seconds / max(len(given.voters), math.ceil(given.seconds / LIFE_SECONDS))

    def missing() -> bool:
        """A busy machine plays fewer rounds in the same time, but it must not leave out a fault."""
        return not all(counts["faults"].values())

    while number < len(given.voters) or time.monotonic() < began + given.seconds - span / 4 or missing():
        voters, direct = given.voters[number % len(given.voters)], (given.seed + number + number // 2) % 2 == 0
        slow = (given.seed // 2 + number + number // 4) % 2 == 0  # eight clusters have all combinations
        number += 1
        end, base = min(time.monotonic() + span, began + given.seconds), folder / str(number)
        disks = f"{'slow' if slow else 'fast'} disks {'with' if direct else 'without'} O_DIRECT"
        print(f"cluster {number}: {voters} voters, {disks}", flush=True)
        with living(base, given.seed * 1000 + number, counts, direct=direct, slow=slow) as life:
            life.begin(voters)
            if "lost_zone" in given.faults:  # in a drawn round, another fault may excuse the other zones from writing
                play(life, ["lost_zone"])
                print("healed", flush=True)
            for played in itertools.count():
                print(f"{time.monotonic() - began:5.0f} s, {time.strftime('%X')}: ", end="", flush=True)
                play(life, deck.draw(life.cluster.release, played < 2))
                print(f"healed, {len(life.history.calls)} calls", flush=True)
                limit = end if life.cluster.release == 1 else began + given.seconds  # the rollback is still to come
                overtime = number >= len(given.voters) and missing()
                if (time.monotonic() > limit and not overtime) or len(life.cluster.made) + 2 > MACHINES:
                    break
                if life.choose.random() < 0.2:
                    with life.audit():
                        pass
            life.finish()
        counts["other"]["clusters"] += 1
        if pages := list(base.glob("*.html")):
            print("unknown, because the search did not end:", *pages)
        else:
            shutil.rmtree(base)
    histories = counts["histories"]
    assert 100 * histories["unknown"] < histories.total(), "at least 1 % of the histories are unknown"


def interrupt(*_: object) -> None:
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.SIG_IGN)  # a second signal must not stop the cleaning up
    raise KeyboardInterrupt


def main() -> None:
    names = [*FAULTS, *PROCEDURES]
    parser = argparse.ArgumentParser(usage='make faults ARGS="OPTIONS"', description=__doc__)
    parser.add_argument(
        "--seconds",
        type=float,
        default=180,
        help="the run ends after this time, once each fault has come (default: 180)",
    )
    parser.add_argument(
        "--seed", type=int, default=random.randrange(1 << 20), help="draws the same faults; the timing differs"
    )
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--zones", action="store_true", help="six nodes in three zones, with groups that move")
    sizes.add_argument(
        "--voters", type=int, nargs="+", choices=[3, 5], default=[3, 5], help="of one cluster after the other"
    )
    parser.add_argument("--faults", nargs="+", choices=names, metavar="NAME", help=f"of {', '.join(names)}")
    given = parser.parse_args()
    unfit = ("resize",) if given.zones else NEED_ZONES
    for name in set(given.faults or ()).intersection(unfit):
        parser.error(f"{name} works only {'without' if given.zones else 'with'} --zones")
    given.faults = given.faults or [name for name in names if name not in unfit]
    given.voters = [len(ZONES)] if given.zones else given.voters
    if not shutil.which("go"):
        parser.error("the command go is missing. Install Go 1.27 or later")
    if reason := netns.missing():
        print(f"left out: {', '.join(PARTITIONS)}, because {reason}")
        given.faults = [name for name in given.faults if name not in PARTITIONS] or parser.error("no fault is left")
    if FAULTS.keys() & given.faults == {"lost_disk"} and PROCEDURES.keys() & given.faults:
        parser.error("lost_disk never shares a round with a procedure: name one more fault")
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, interrupt)
    folder, counts = Path(tempfile.mkdtemp(prefix="paxos-faults-")), defaultdict(Counter)
    counts["faults"].update(dict.fromkeys(given.faults, 0))
    counts["histories"].update(ok=0, unknown=0, illegal=0)
    print(f"seed {given.seed}, in {folder}", flush=True)
    try:
        run(folder, given, counts)
    except KeyboardInterrupt:
        shutil.rmtree(folder, ignore_errors=True)
        sys.exit("interrupted: the last cluster was not checked")
    except AssertionError as error:
        sys.exit(f"{error}\nFAILED with seed {given.seed}. {folder} has the histories, the logs and the data.")
    finally:
        for title, counter in sorted(counts.items()):
            print(f"\n{title}:", "; ".join(f"{name} {count}" for name, count in sorted(counter.items())), flush=True)
    print(
        "\nno violation: {ok} histories are right, {unknown} are unknown, and each control was rejected".format_map(
            counts["histories"]
        )
    )
    if not counts["histories"]["unknown"]:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
