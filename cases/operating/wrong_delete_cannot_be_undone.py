"""An hour ago somebody ran `delete from orders`. The nightly backup lacks today's orders, but the log of each node has them.
Right: a tool gives the database as it was before that commit. Here: `sql export`, `backup` or `recover` with an option
--instance, --until or --before. (If the repair has another form, change the case.)
Today: `paxos history` finds the instance, and nothing can use it. For a class, `paxos state` prints JSON that cannot go back."""

import contextlib
import json
import re
import sqlite3

from common import need, run


def option(site, *command):
    found = re.search(r"--(instance|until|before)\b[a-z-]*", site.cli(*command, "--help").stdout)
    return found and found[0]


def case(site):
    alone, at = {1: site.cluster[1]}, ("--at", site.at(1))
    site.start_all((1,), cluster=alone)
    site.cli("sql", "create", "shop", *at)
    site.cli("sql", "shop", "create table orders (item); insert into orders values ('tea'), ('rice')", *at)
    site.cli("sql", "shop", "delete from orders", *at)
    history = [json.loads(line) for line in site.cli("inspect", "history", "--group", "shop", "--json", *at).stdout.splitlines()]
    wrong = need([each["instance"] for each in history if "write" in json.dumps(each)[:200]], "no history")[-1]
    print("the log has all commits; the wrong one is instance", wrong)

    def cut(name):
        return name, wrong if "before" in name else wrong - 1

    if name := option(site, "sql", "export"):
        site.cli("sql", "export", "shop", "old.sqlite3", *cut(name), *at)
    else:
        if name := option(site, "backup", "create"):
            site.cli("backup", "create", "old.paxos", "--group", "shop", *cut(name), *at)
            site.cli("backup", "restore", "old.paxos", "--cluster", f"1={alone[1]}", "--to", "new")
            site.stop(1)
        elif name := option(site, "recover"):
            site.stop(1)
            site.cli("recover", "data1", "--copies", "--new-cluster", "--yes", "--to", "new", "--group", "shop", *cut(name))
        else:
            return "the log still has the deleted rows, but no command gives the database at an earlier instance"
        site.start_all((1,), cluster=alone, data="new/1")
        site.cli("sql", "export", "shop", "old.sqlite3", *at)
    with contextlib.closing(sqlite3.connect(site.dir / "old.sqlite3")) as db, contextlib.suppress(sqlite3.Error):
        if db.execute("select count(*) from orders").fetchone() == (2,):
            return None
    return f"{name} has not brought the rows back"


run(case)
