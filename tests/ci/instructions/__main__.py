"""The command behind ``make instructions``. It compares the counts of this tree with the baseline."""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import click
from rich.console import Console

from ci.instructions.counting import HERE, NotCompared, count, output, tools

TOP = HERE.parents[2]
BASELINE = HERE / "baseline.json"
TOLERATED_SHARE = 0.05
RECORD = "make instructions ARGS=--record"


def recording_commit() -> str:
    """Returns the commit that has recorded the baseline."""
    way_out = f"Use a clone with the whole history. Or run `{RECORD}` before your change, and compare after it."
    try:
        commits = output("git", "log", "-1", "--format=%H %P", "--", BASELINE, cwd=TOP).split()
        changed = output("git", "status", "--porcelain", "--", BASELINE, cwd=TOP)
    except NotCompared as error:
        raise NotCompared(f"nothing was compared. {error.message}\n{way_out}") from error
    # The first commit of a shallow clone has no parent, and seems to have written every file.
    if len(commits) < 2 or changed:
        raise NotCompared(f"nothing was compared, because git does not know the commit of the baseline. {way_out}")
    return commits[0]


def count_commit(commit: str) -> dict[str, float]:
    """Builds and counts a commit with the tools of this machine."""
    with tempfile.TemporaryDirectory() as folder:
        output("git", "archive", "--output", f"{folder}/sources.tar", commit, cwd=TOP)
        output("tar", "-xf", "sources.tar", cwd=folder)
        if (TOP / "build/kept").exists():  # so only modules that have changed since then are compiled
            shutil.copytree(TOP / "build/kept", f"{folder}/build/kept")
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PAXOS_")}
        output(sys.executable, "setup.py", "--quiet", "build_ext", "--inplace", cwd=folder, env=environment)
        return count(Path(folder))


def baseline() -> dict[str, float]:
    """Returns counts that were made with the tools of this machine."""
    try:
        recorded = json.loads(BASELINE.read_text())
        then, rows = recorded["tools"], recorded["rows"]
    except (OSError, ValueError, KeyError) as error:
        raise NotCompared(f"cannot read {BASELINE}: {error!r}. Restore it from git, or run `{RECORD}`.") from error
    others = {name: tool for name, tool in tools().items() if tool != then.get(name)}
    if not others:
        return rows
    for name, tool in others.items():
        click.echo(f"{name}: the baseline has {then.get(name)}, but this machine has {tool}.")
    commit = recording_commit()
    click.echo(f"So the commit of the baseline, {commit[:10]}, is built and counted here. This can take some minutes.")
    with Console().status("counting the baseline"):
        return count_commit(commit)


def count_against(old: dict[str, float] | None) -> dict[str, float]:
    """Counts this tree. After a rise, counts again with other addresses, and returns the lower count of each row.

    Python caches attributes by the addresses of their names. Two names that share a slot by chance cost up to 3 %. The path of
    the checkout can decide that. A real rise shows in both counts.
    """
    new = count(TOP)
    if old is None or all(row <= (1 + TOLERATED_SHARE) * old.get(name, row) for name, row in new.items()):
        return new
    again = count(TOP, moved=True)
    return {name: min(row, again[name]) for name, row in new.items()}


def compare(old: dict[str, float], new: dict[str, float]) -> None:
    """Prints both counts. Raises an error if a row has risen by more than the limit."""
    if old.keys() != new.keys():
        raise NotCompared(f"the baseline has other rows: {sorted(old.keys() ^ new.keys())}. Run `{RECORD}`.")
    changes = {name: row / old[name] - 1 for name, row in new.items()}
    click.echo(f"{'instructions per value':<42}{'baseline':>10}{'now':>10}")
    for name, change in changes.items():
        click.echo(f"{name:<42}{old[name]:>10,.0f}{new[name]:>10,.0f}{change:>+9.1%}")
    if risen := [name for name, change in changes.items() if change > TOLERATED_SHARE]:
        raise click.ClickException(
            f"these counts rose by more than {TOLERATED_SHARE:.0%}: {'; '.join(risen)}. If you intend that, run `{RECORD}`."
        )
    if min(changes.values()) < -TOLERATED_SHARE:
        click.echo(f"A count has fallen. Run `{RECORD}`, so that it cannot rise again unseen.")


@click.command()
@click.option("--record", is_flag=True, help="Make the present counts the baseline. Commit it with your change.")
def main(record: bool) -> None:
    """Counts the instructions per value with callgrind.

    The exit status is 1 if a count is more than 5 % above the baseline, and 2 if nothing was compared.

    \b
    make instructions
    make instructions ARGS=--record
    """
    present = tools()
    old = None if record else baseline()
    with Console().status("counting"):
        new = count_against(old)
    compare(new if old is None else old, new)
    if record:
        BASELINE.write_text(json.dumps({"tools": present, "rows": new}, indent=1) + "\n")
        click.echo(f"Recorded {BASELINE.relative_to(TOP)}. Commit it with your change.")


if __name__ == "__main__":
    main(prog_name="instructions")
