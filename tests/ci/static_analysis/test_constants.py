"""The name of a constant says what its number means, and in which unit."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from sources import TOP

#: Only these words can name a fraction.
MEASURES = "SECONDS SHARE FACTOR"
UNITS = "NS MICROSECONDS MS DAYS BYTES BITS CHARS DIGITS PERCENT PPM DIVISOR SHIFT"
#: Add a word if your constant counts something new.
COUNTED = """
    COUNT ACCEPTANCES ADDRESSES ALARMS ANSWERS ARGS ATTEMPTS AWAITS BATCHES BLOCKS BUCKETS CALLERS CALLS CERTIFICATES
    CHANGES CHECKPOINTS CHECKS CHECKSUMS CHILDREN CHUNKS CLAIMS CLASSES CLIENTS CLOSES COMMANDS CONNECTIONS COPIES DESCRIPTORS
    DOUBLINGS DOUBTS EFFECTS ELECTIONS ELEMENTS ENDPOINTS ENTRIES EVENTS FACTS FAILURES FEEDS FIELDS FILES GROUPS IMAGES
    INODES INPUTS INSTANCES IOVECS ITEMS JOINS KEYS LAYOUTS LENGTHS LEVELS LINES MARKS MEMBERS MESSAGES MIRRORS MOVES
    NAMES NEIGHBOURS NUMBERS ORDERS PACKS PAGES PARTS PASSES PERIODS PIECES PINS PLANS POINTS POSITIONS PROBES QUERIES RANGES
    READS RECORDS REFERENCES REPAIRS REPEATS REQUESTS RETRIES RIVALS ROUNDS ROUTES ROWS RUNS SAMPLES SCALARS SCANS SCHEMAS SECRETS
    SEGMENTS SLOTS SPARES STARTS STATEMENTS STEPS STORES SUBSCRIPTIONS SWAPS THREADS TICKS TIMEOUTS TRIPS UPLOADS
    VALUES VARIANTS VERSIONS VISITS VOTERS WAITERS WAKES WRITES ZEROS ZONES
"""
#: Numbers that measure nothing.
LABELS = (
    "BIT CHECKSUM CODE DEPTH DESCRIPTOR FLAG FORMAT ID INDEX INSTANCE KIND LEVEL MAGIC OFFSET RANK ROUND ROW VERSION"
)
WORDS = {*MEASURES.split(), *UNITS.split(), *COUNTED.split(), *LABELS.split()}
#: These names are whole as they are.
WHOLE = re.compile(r"VERSION|FORMAT|MAGIC|ALPHA|(MILLI|MICRO)?SECOND|MS|MBIT")
#: Codes, flags, special values and tuples of several things have no unit. The paths are below paxos/.
WITHOUT_UNIT = {
    "group/checkpoints/manifest.py": "UNCOMPRESSED|ZSTD",
    "group/members/leadership.py": "LEASE_SHARED",
    "typed/write_sets/timers.py": "_NO_PAUSE",
    "group/system/timers.py": "UNTIL_RESUMED",
    "group/system/records.py": "NO_STATE",
    "group/system/skip_list.py": "UNDECIDED",
    "kv/values.py": r"(OP|SET|EXPIRE|INT64)_\w+|AFTER|AT",
    "machine/_checksums.pyx": "OTHER|NONE|BOOL|INT|LARGE_INT|FLOAT|NAN|BYTES|TEXT|DECIMAL|ERROR|SEQUENCE|SET|DICT",
    "typed/codec/_canonical.pyx": "NONE",
    "typed/codec/_values.pyx": "NONE",
    "machine/inspection.py": "UNVERSIONED",
    "typed/tables/_keys.pyx": "HUGE_NEGATIVE|NEGATIVE|POSITIVE|HUGE|INFINITE",
    "native/_syscalls.pxd": "READABLE|WRITABLE|BROKEN",
    "native/_syscalls.pyx": "STATX_NLINK",
    "native/engine/_running.pyx": "EXIT_BLOCKED",
    "native/network/_conn.pxd": r"(REASON|ENDPOINT)_\w+",
    "native/network/_host.pyx": "EXIT_INVARIANT|EXIT_LOG",
    "native/network/_connect_failure.pxd": r"FAILURE_\w+",
    "native/protocol/_types.pxd": "WIRE_OLDEST",
    "node/archive/archive_format.py": "GONE",
    "offline/doctor.py": "_RECORD_ACCEPT",
    "offline/recovery/new_cluster.py": "BOOTSTRAP|BOOTSTRAPPED|PROMISE|LEARN|WATERMARK|BASE|DROPPED",
    "remote/client/connection.py": "KEEPALIVE",
    "sql/_sqlite.pxd": r"\w+",  # the names are SQLite's
    "sql/_tree.pxd": "STORE_CORRUPT|FAILED",
    "sql/_tree.pyx": "INVALID",
    "sql/page_store.py": "EMPTY",
}
ADVICE = "name the meaning and the unit, as in RETRY_SECONDS, PIECE_BYTES or MOST_GROUPS"

NAME = r"_?[A-Z][A-Z\d_]*"
NUMBER = r"(?:0x[\dA-Fa-f_]+|\d[\d_.]*(?:e-?\d+)?)U?L*"
DEFINITION = re.compile(
    rf"(?: {{4}})?(?:cdef [\w ]+ )?(?P<names>{NAME}(?:, {NAME})*)(?:: [\w\[\]]+)? = "
    rf"(?P<value>(?:(?:{NUMBER}|{NAME})\b|<\w+>|[-+*/<>(), ])+?)\s*(?:#(?P<comment>.*))?"
)
#: The members of an enumeration with a name get their meaning from that name.
ENUMERATION = re.compile(r"cp?def enum \w|cdef extern|class \w+\(.*(Enum|Flag)\)")


def unclear(text: str, *, only_measures: bool = False) -> Iterator[str]:
    """The constants of a source file whose names lack a unit or a meaning.

    With ``only_measures``, only fractions count, and numbers whose comment names a unit.
    """
    block = comment = ""
    for line in text.splitlines():
        block = line if line[:1].isalpha() else block
        found = " = " in line and DEFINITION.fullmatch(line)
        if found and re.search(rf"\b{NUMBER}", found["value"]) and not ENUMERATION.match(block):
            is_fraction = bool(re.search(r"\.|\de-", found["value"]))
            has_unit = re.search(r"(?i)\b(seconds|ns|ms|bytes)\b", comment + (found["comment"] or ""))
            if is_fraction or has_unit or not only_measures:
                for name in found["names"].split(", "):
                    words = name.strip("_").split("_")
                    allowed = MEASURES.split() if is_fraction and name == found["names"] else WORDS
                    if not WHOLE.fullmatch(name.strip("_")) and (len(words) < 2 or set(words).isdisjoint(allowed)):
                        yield name
        comment = comment + line if line.lstrip().startswith("#") else ""


def sources(*folders: str) -> Iterator[Path]:
    for folder in folders:
        yield from (path for path in sorted((TOP / folder).rglob("*.p*")) if path.suffix in (".py", ".pyx", ".pxd"))


def test_each_number_of_the_package_names_its_meaning_and_unit() -> None:
    wrong = []
    for path in sources("paxos"):
        place = path.relative_to(TOP / "paxos").as_posix()
        names = unclear(path.read_text())
        wrong += [f"{place}: {name}" for name in names if not re.fullmatch(WITHOUT_UNIT.get(place, ""), name)]
    assert not wrong, f"{ADVICE}: {wrong}"


def test_times_and_sizes_of_helpers_and_examples_name_their_unit() -> None:
    wrong = [
        f"{path.relative_to(TOP)}: {name}"
        for path in sources("tests", "benchmarks", "examples")
        # The recorded directories of releases contain the checksum of the code in tests/compatibility.
        if not path.name.startswith("test_") and path.parent.name != "compatibility"
        for name in unclear(path.read_text(), only_measures=True)
        if name != "DEADLINE"  # in all tests, the seconds after which a wait fails
    ]
    assert not wrong, f"{ADVICE}: {wrong}"


@pytest.mark.parametrize(
    ("code", "names"),
    [
        ("SLOW: Final = 50_000_000", ["SLOW"]),
        ("_SECONDS = 10", ["_SECONDS"]),
        ("CHECK_EVERY: Final = 5 * SECOND  # ns", ["CHECK_EVERY"]),
        ("ASK_CLIENTS = 0.5", ["ASK_CLIENTS"]),
        ("TIMEOUT_SECONDS, SLOW = 5.0, 256 << 10", ["SLOW"]),
        ("cdef int64_t LATEST = <int64_t>1 << 62", ["LATEST"]),
        ("cdef enum:\n    FRAME_ROOM = 0x10000  # bytes", ["FRAME_ROOM"]),
        ("cdef enum Lane:\n    LANE_DATA = 0", []),
        ("class Step(enum.IntEnum):\n    ADD = 1\nAGAIN = 1", ["AGAIN"]),
        ("RETRY_SECONDS = 0.25\nMOST_GROUPS = 50\nOTHER = MOST_GROUPS\nTEXT = 'a1'", []),
    ],
)
def test_the_rule_finds_unclear_names(code: str, names: list[str]) -> None:
    assert list(unclear(code)) == names
