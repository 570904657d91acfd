"""A URL of pydantic keeps its class."""

import pydantic
import pytest

import paxos
from paxos.testing import SimCluster
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.errors import Malformed, MissingResource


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
