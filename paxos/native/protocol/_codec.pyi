"""Computes crc32c."""

from collections.abc import Buffer

CRC_BY: str

def checksum(data: Buffer, crc: int = 0) -> int:
    """Returns the crc32c of ``data``, continued from ``crc``."""
