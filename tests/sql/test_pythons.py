"""The layer finds the SQLite of the module sqlite3, however that is linked, and agrees with the headers of SQLite."""

import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from paxos.sql._vfs import ROUTINES
from sources import TOP
from sql_site import Site

pytestmark = pytest.mark.programs

PROGRAM = """
import sqlite3, sys, paxos
try:
    db = paxos.sql.connect(sys.argv[1], "shop", lock_timeout=500)
except sqlite3.NotSupportedError as error:
    assert not hasattr(sqlite3.Connection, "load_extension") and sys.argv[2] == "True", error
    assert "visible symbols" in str(error)
else:
    db.executescript("drop table if exists t; create table t (v); insert into t values (1)")
    assert db.execute("select v from t").fetchall() == [(1,)]
"""


def hide_symbols(library: str, copy: Path) -> None:
    """Makes the symbols by which the layer finds SQLite local, as they are in a Python that links it statically."""
    listing = subprocess.check_output(["readelf", "-W", "-S", "--dyn-syms", library], text=True)
    (table,) = re.findall(r"DYNSYM +\w+ (\w+)", listing)
    data = bytearray(Path(library).read_bytes())
    numbers = re.findall(r"(\d+): .* sqlite3_(?:cancel_)?auto_extension$", listing, re.M)
    assert len(numbers) == 2
    for number in numbers:
        data[int(table, 16) + 24 * int(number) + 4] = 2  # a local function
    copy.write_bytes(data)


@pytest.mark.parametrize("hidden", [False, True])
def test_each_python_connects_or_says_why_not(site: Site, tmp_path: Path, hidden: bool) -> None:
    """The Python of Debian can load extensions. That of pyenv cannot."""
    (library,) = set(re.findall(r"/\S*/libsqlite3\.so\S*", Path("/proc/self/maps").read_text()))
    if hidden:
        hide_symbols(library, tmp_path / "libsqlite3.so.0")
    paths = {"PYTHONPATH": f"{TOP}:{sysconfig.get_path('platlib')}", "LD_LIBRARY_PATH": str(tmp_path)}
    for python in {sys.executable, *Path("/usr/bin").glob(f"python{sysconfig.get_python_version()}")}:
        subprocess.run([python, "-c", PROGRAM, site.address, str(hidden)], env=os.environ | paths, check=True)


def test_the_declarations_are_those_of_the_headers(tmp_path: Path) -> None:
    declared = (TOP / "paxos/sql/_sqlite.pxd").read_text()
    assert re.findall(r"\(\*(\w+)\)", declared.partition("struct Api")[2]) == list(ROUTINES)
    facts = [f"offsetof(sqlite3_api_routines, {name}) == {place} * sizeof(void *)" for name, place in ROUTINES.items()]
    facts += [f"SQLITE_{name} == {value}" for name, value in re.findall(r"^    ([A-Z_0-9]+) = (\w+)", declared, re.M)]
    checks = "".join(f"_Static_assert({fact}, {fact!r});\n".replace("'", '"') for fact in facts)
    (tmp_path / "check.c").write_text(f"#include <stddef.h>\n#include <sqlite3ext.h>\n{checks}")
    subprocess.run(["cc", "-std=gnu23", "-fsyntax-only", tmp_path / "check.c"], check=True)
