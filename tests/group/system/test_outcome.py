"""The answer to a caller with a key that is not valid."""

import pytest

from paxos.errors import ConfigError
from paxos.machine.calls import required_key


@pytest.mark.parametrize("key", ["k" * 1025, b"k" * 1025], ids=["str", "bytes"])
def test_the_error_for_a_long_key_names_its_length(key: str | bytes) -> None:
    with pytest.raises(ConfigError, match=r"^key=b?'k{20}'\.\.\. \(length 1025\) must be"):
        required_key(key)
