"""An attacker at the port of a test node on this machine: ``python attacker.py PORT SOURCE [FOLDER]`` runs until it is killed.

SOURCE is the loopback address that he connects from. FOLDER has the certificate that he presents.
"""

import asyncio
import contextlib
import itertools
import random
import ssl
import sys
from pathlib import Path

from raw_peer import answering, frame


def client_context(folder: Path | None) -> ssl.SSLContext:
    """Presents the certificate in a folder, and trusts any node."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if folder is not None:
        context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    return context


def client_hello() -> bytes:
    """The first bytes of a handshake. They cost the sender nothing, and the node a key exchange and a signature."""
    out = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        client_context(None).wrap_bio(ssl.MemoryBIO(), out).do_handshake()
    return out.read()


async def pester(port: int, source: str, context: ssl.SSLContext, hello: bytes, seed: int) -> None:
    dice = random.Random(seed)
    while True:
        frames = [answering(to=dice.randint(1, 3)), *(frame(kind, dice.randbytes(64)) for kind in range(2, 40))]
        corrupt = bytearray(hello)
        corrupt[dice.randrange(len(hello))] = dice.randrange(256)
        tls, pieces = dice.choice([
            (None, []), (None, [hello]), (None, [bytes(corrupt)]), (None, [bytes([byte]) for byte in hello]),
            (None, itertools.chain([hello], itertools.repeat(b"\x14\x03\x03\x00\x01\x01" * 1000))),
            (None, itertools.repeat(dice.randbytes(65536))), (None, frames), (context, itertools.cycle(frames)),
        ])  # fmt: skip
        with contextlib.suppress(OSError):
            async with asyncio.timeout(dice.choice([0.2, 1, 6])):
                reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0), ssl=tls)
                try:
                    for piece in pieces:
                        writer.write(piece)
                        await writer.drain()
                        await asyncio.sleep(0)
                    await reader.read(1)
                finally:
                    writer.transport.abort()


async def main(port: str, source: str, folder: str = "") -> None:
    context, hello = client_context(Path(folder) if folder else None), client_hello()
    print("ready", flush=True)
    await asyncio.gather(*(pester(int(port), source, context, hello, seed) for seed in range(300)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
