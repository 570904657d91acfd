"""Makes the histories for Porcupine from the recorded calls, and the controls: falsified histories that it must reject.

A *history* has the calls of one model in a few seconds, or all claims of the lock.

- A transaction is one operation, so the check is one of strict serializability.
- A refused write must have no effect. A stale read and a failed transaction must see a state that has existed.
- The exception of a command or a query counts as a read of the state that it shows.
- A read in a request counts from the start of its block or the block's last write, but from at most 100 ms before its call.
"""

import copy
import json
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from end_to_end.faults.history import ACKNOWLEDGED, KEYS, REFUSED, UNKNOWN, WRITES, Call

#: The models in which each write appends its token to some lists.
LISTS = ("objects", "tables", "sql", "redis-lists")


def build(folder: Path) -> Path:
    program = folder / "porcupine"
    subprocess.run(
        ["go", "build", "-buildvcs=false", "-o", program, "."], cwd=Path(__file__).with_name("porcupine"), check=True
    )
    return program


def operations(calls: list[Call]) -> Iterator[dict[str, Any]]:
    """Yields what must be linearizable, of the calls of one model and part.

    The final reads show which appends have happened, and onto what. Each append gets that as a further condition. This shortens
    the search, and cannot make a wrong history pass.
    """
    finals = [call for call in calls if call.kind == "final" and call.outcome == ACKNOWLEDGED]
    first, last = min(call.began for call in calls), max(max(call.began, call.ended) for call in calls) + 1
    cut = max((call.began for call in finals), default=last)
    lists = (
        [max((call.steps[key]["text"] for call in finals), key=len) for key in KEYS] if calls[0].model in LISTS else []
    )
    clients: dict[str, int] = {}
    stale = []
    for call in sorted(calls, key=lambda call: call.ended):
        steps, began, ended = call.steps, call.began, call.ended
        # A call that ends after the last final read began may have met appends that no final read shows.
        late = not ended or bool(lists and ended > cut and call not in finals)
        happened = call.writes and call.outcome != REFUSED
        if happened and (late or call.outcome == UNKNOWN):
            happened = not lists or any(call.token in text.split() for text in lists)
            ended = last if happened else ended
        if not happened:
            if late or call.kind == "run":  # a function of `run` also sees the earlier ones, which fail with it
                continue
            steps = [step for step in steps if step["do"] not in WRITES]  # it must have read a true state all the same
        elif lists:
            places = [(key, f" {text}".find(f" {call.item}")) for key, text in enumerate(lists)]
            steps = [{"do": "read", "key": key, "text": lists[key][:at]} for key, at in places if at >= 0] + steps
        if call.kind == "stale":  # it may see any earlier state, so the first of equal reads stands for all
            if steps in stale:
                continue
            stale.append(steps)
            began = first
        if steps:
            client = clients.setdefault(call.token.rpartition(".")[0], len(clients))
            label = f"{call.caller}, {call.kind} {call.token}, {call.outcome}: "
            yield {"label": label, "client": client, "call": began - first, "end": ended - first, "steps": steps}


# -- Each control falsifies the calls of a part, in which ``write`` is the first acknowledged write.


def lost_write(calls: list[Call], write: Call) -> None:
    for step in (step for call in calls for step in call.steps if step["do"] == "read"):
        step["text"] = f" {step['text']}".replace(f" {write.item}", " ")[1:]


def refused_write(calls: list[Call], write: Call) -> None:
    write.outcome = REFUSED


def repeated_write(calls: list[Call], write: Call) -> None:
    calls.append(write)


def stale_read(calls: list[Call], write: Call, text: str = "") -> None:
    """Only its time makes this read wrong."""
    read = Call("control.0", "control", write.model, "read", write.part, write.ended + 1, write.ended + 2, ACKNOWLEDGED)
    for key in KEYS:
        read.step("read", key, "" if key else text)
    calls.append(read)


def stale_exception(calls: list[Call], write: Call) -> None:
    """A command raises, and shows a state before ``write``."""
    stale_read(calls, write)
    calls[-1].outcome = REFUSED
    calls[-1].step("append", 0, calls[-1].item)


def invented_value(calls: list[Call], write: Call) -> None:
    stale_read(calls, write, "nobody wrote this")


def two_holders(calls: list[Call], write: Call) -> None:
    leaving = next(call for call in calls if call.token == f"{write.token}-end")
    leaving.began = leaving.ended = max(call.ended for call in calls) + 1


def falling_tokens(calls: list[Call], write: Call) -> None:
    for step in (step for call in calls for step in call.steps):
        step["text"] = str(10**40 - int(step["text"]))


CONTROLS = {
    **dict.fromkeys(LISTS, (lost_write, refused_write, repeated_write, stale_read, stale_exception)),
    "redis-register": (invented_value,),
    "redis-queue": (invented_value,),
    "redis-counter": (repeated_write, stale_read),
    "lock": (two_holders, falling_tokens),
}


def verdicts(program: Path, histories: Mapping[str, list[Call]], *pages: Path) -> dict[str, str]:
    given = json.dumps({name: list(operations(calls)) for name, calls in histories.items()})
    return json.loads(subprocess.check_output([program, *pages], input=given.encode()))


def check(program: Path, calls: Iterable[Call], folder: Path, counts: Mapping[str, Counter[str]]) -> None:
    """Raises AssertionError if Porcupine rejects a history, or does not reject a control. ``folder`` gets its pages."""
    histories = defaultdict(list)
    for call in calls:
        if call.steps:
            histories[f"{call.model}-{call.part}"].append(call)
    histories = {name: each for name, each in histories.items() if any(call.kind != "final" for call in each)}
    found = verdicts(program, histories, folder)
    counts["histories"].update(verdict.lower() for verdict in found.values())
    pages = [f"{folder / name}.html" for name, verdict in found.items() if verdict == "Illegal"]
    assert not pages, "Porcupine finds no order that explains these histories:\n" + "\n".join(pages)

    end = min(call.began for each in histories.values() for call in each if call.kind == "final")

    def writes(each: list[Call]) -> list[Call]:
        return [call for call in each if call.writes and call.outcome == ACKNOWLEDGED and call.ended < end]

    for model, controls in CONTROLS.items():
        parts = sorted((each for each in histories.values() if each[0].model == model and writes(each)), key=len)
        assert parts, f"no write of the model {model} was acknowledged"
        for control in controls:
            for each in map(copy.deepcopy, parts[len(parts) // 2 :: -1]):  # a shorter one, if the search does not end
                control(each, min(writes(each), key=lambda call: call.ended))
                if (verdict := verdicts(program, {"": each})[""]) != "Unknown":
                    break
            assert verdict == "Illegal", (
                f"the control {control.__name__} of the model {model} got the verdict {verdict}"
            )
            counts["controls rejected"][model] += 1
