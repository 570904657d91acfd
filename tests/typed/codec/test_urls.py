"""A URL of pydantic has one schema and one encoding, from pydantic 2.9 on."""

import os
import subprocess
import sys
from pathlib import Path

import pydantic
import pytest

import paxos
from paxos.testing import SimCluster
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.errors import Malformed, MissingResource

PROGRAM = """
import dataclasses, io, typing, paxos, pydantic
from pydantic import %s as Site, PostgresDsn
from paxos.typed.releases.schema import Schema
from paxos.typed.declarations import rules_of

HOME = pydantic.TypeAdapter(Site).validate_python("https://a.b")

class Hook(pydantic.BaseModel):
    site: Site
    others: dict[Site, list[Site | None]]
    base: PostgresDsn
    home: Site = HOME

@dataclasses.dataclass
class Plain:
    site: typing.Annotated[Site, "a note"]

class Hooks(paxos.Replicated):
    rows: paxos.Table[int, Hook | Plain | Site]
    last: Site | None = None

    @paxos.command
    def add(self, hook: Hook, site: Site = HOME) -> Site:
        self.rows.update({0: hook, 1: Plain(site), 2: site})
        self.last = site
        return site

hook = Hook(site="http://c.d/e f", others={"http://g": ["http://h", None]}, base="postgres://i,j/k")
hooks, copy, stream = Hooks(), Hooks(), io.BytesIO()
hooks.add(hook, hook.site)
hooks.snapshot(stream)
copy.restore(io.BytesIO(stream.getvalue()))
assert (copy.last, [*copy.rows.values()]) == (hook.site, [hook, Plain(hook.site), hook.site])
print(pydantic.VERSION, Schema({0: type(hooks)}).checksum, sep="\\n")
print(copy.rows[0].model_dump_json(), hooks.digest(), stream.getvalue(), sep="\\n")
print(rules_of(type(hooks)).results.encode_result([hook, hook.site]))
"""
OLD = str(Path(sys.prefix, "programs", "pydantic"))


def printed(file: Path, libraries: str) -> list[str]:
    environment = os.environ | {"PYTHONPATH": libraries}
    done = subprocess.run([sys.executable, file], env=environment, capture_output=True, text=True, check=False)
    return (done.stdout + done.stderr).splitlines()


@pytest.mark.programs
@pytest.mark.parametrize("name", ["HttpUrl", "AnyUrl", "AnyHttpUrl"])
def test_an_old_pydantic_has_the_same_schema_and_bytes(tmp_path: Path, name: str) -> None:
    (file := tmp_path / "hooks.py").write_text(PROGRAM % name)
    old, new = printed(file, OLD), printed(file, "")
    assert old[1:] == new[1:]
    assert (old[0], new[0]) == ("2.9.2", pydantic.VERSION)


@pytest.mark.programs
def test_an_old_pydantic_needs_classes_with_different_schemes(tmp_path: Path) -> None:
    (file := tmp_path / "hooks.py").write_text(PROGRAM.replace("last: Site", "last: pydantic.AnyUrl") % "HttpUrl")
    assert "HttpUrl and AnyUrl, but this release of pydantic" in printed(file, OLD)[-1]
    assert printed(file, "")[0] == pydantic.VERSION


@pytest.mark.parametrize("cls", [pydantic.AnyUrl, pydantic.HttpUrl])
def test_a_url_keeps_its_class(cls: type) -> None:
    codec, url = ClassCodec([cls], {}), cls("http://a.b/")
    data = codec.encode_result(url)
    assert data.endswith(f"{cls.__name__} http://a.b/".encode())
    assert repr(codec.decode_result(data)) == repr(url)


@pytest.mark.parametrize(("name", "error"), [(b"NatsDsn", Malformed), (b"version", MissingResource)])
def test_the_bytes_of_a_url_name_no_other_class(name: bytes, error: type[Exception]) -> None:
    codec = ClassCodec([], {})
    with pytest.raises(error, match=name.decode()):
        codec.decode_result(codec.encode_result(pydantic.HttpUrl("http://a.b/")).replace(b"HttpUrl", name))


class Sites(paxos.Replicated):
    rows: paxos.Table[int, dict[pydantic.HttpUrl, pydantic.AnyUrl]]

    @paxos.command
    def add(self, site: pydantic.HttpUrl, other: pydantic.AnyUrl) -> None:
        self.rows[0] = {site: other}

    @paxos.query
    def get(self, site: pydantic.HttpUrl) -> pydantic.AnyUrl:
        return self.rows[0][site]


def test_a_url_is_an_argument_a_part_of_a_row_and_a_result() -> None:
    async def main() -> None:
        for other in site, pydantic.AnyUrl("http://a.b"):
            await cluster.node(1).execute(Sites.add(site, other), key=repr(other))
            assert await cluster.node(1).read(Sites.get(site)) == other

    site = pydantic.HttpUrl("http://a.b")
    with SimCluster(Sites, nodes=1, faults="none") as cluster:
        cluster.run(main())
