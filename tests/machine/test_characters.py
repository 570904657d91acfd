"""No step that all nodes repeat asks the machine: its Unicode tables, its locale, its zone rules or its hashes."""

import ast
import hashlib
import sys
import unicodedata
from collections.abc import Callable

import pytest

from paxos.machine.characters import in_unicode_14, is_printable
from sources import TOP

CHARACTERS = [*map(chr, range(sys.maxunicode + 1))]
#: The code that applies records or values, and that reads them again from checkpoints, backups and archives.
REPEATED = (
    "group/system/*.py", "group/events/event_log.py", "group/members/member_table.py", "group/backups/*.py",
    "group/checkpoints/manifest.py", "group/checkpoints/snapshot.py", "machine/agreed_random.py", "machine/context.py",
    "machine/topics.py", "kv/machine.py", "kv/values.py", "kv/elements.py", "kv/snapshot_format.py", "kv/transactions.py",
    "sql/database.py", "sql/page_store.py", "sql/protocol.py", "node/archive/archive_format.py", "offline/backups/restore.py",
)  # fmt: skip
ASKS_THE_MACHINE = {
    "isprintable", "isalpha", "isalnum", "isdigit", "isdecimal", "isnumeric", "isspace", "isidentifier", "islower", "isupper",
    "lower", "upper", "casefold", "capitalize", "swapcase", "splitlines", "IGNORECASE", "unicodedata", "locale", "zoneinfo",
    "localtime", "astimezone", "strftime", "hash", "getsizeof", "version_info", "random",
}  # fmt: skip
#: Each use, with the reason why it is the same on all machines, or decides nothing that is replicated.
HARMLESS = {
    ("group/system/folders.py", "isdecimal"): "the names of local folders",
    ("group/system/shared_folders.py", "isdecimal"): "a local option",
    ("group/system/skip_list.py", "lower"): "hexadecimal digits",
    ("group/system/skip_list.py", "splitlines"): "a local file in ASCII",
    ("kv/machine.py", "isdigit"): "of bytes",
    ("sql/database.py", "isprintable"): "only after isascii()",
    ("sql/protocol.py", "lower"): "the names of the library's classes",
}


def test_the_repeated_steps_do_not_ask_the_machine() -> None:
    found = set()
    for pattern in REPEATED:
        paths = [*(TOP / "paxos").glob(pattern)]
        assert paths, pattern
        for path in paths:
            for node in ast.walk(ast.parse(path.read_text())):
                match node:
                    case ast.Attribute(attr=name) | ast.Call(func=ast.Name(id=name)) if name != "random":
                        pass
                    case ast.ImportFrom(module=name) | ast.Import(names=[ast.alias(name=name)]):
                        pass
                    case _:
                        continue
                if name in ASKS_THE_MACHINE:
                    found.add((path.relative_to(TOP / "paxos").as_posix(), name))
    assert found == HARMLESS.keys()


@pytest.mark.parametrize(
    ("accepts", "count", "digest"),
    [(in_unicode_14, 144_516, "6bf71390afb42f14"), (is_printable, 974_343, "3fa508e362c5f406")],
)
def test_the_tables_never_change(accepts: Callable[[str], object], count: int, digest: str) -> None:
    """The numbers are those of ``str.isprintable`` in Python 3.11, and of the general categories in Python 3.15."""
    accepted = "".join(filter(accepts, CHARACTERS))
    assert (len(accepted), hashlib.sha256(accepted.encode()).hexdigest()[:16]) == (count, digest)


def test_the_table_takes_each_name_that_a_node_of_format_5_could_propose() -> None:
    assert all(map(str.isprintable, filter(in_unicode_14, CHARACTERS)))
    assert is_printable("".join(filter(str.isprintable, CHARACTERS))), unicodedata.unidata_version
