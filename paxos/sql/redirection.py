"""Gives an unchanged program a replicated database wherever it opens a certain file (rule 71).

The arguments of ``sqlite3.connect`` are rewritten for that path. Any other access to the path finds a placeholder.
"""

import json
import os
from typing import Any
from urllib.parse import quote

from paxos.api.client import connect_sync
from paxos.errors import UnknownGroup
from paxos.sql.connection import connect, uri
from paxos.sql.errors import Unavailable
from paxos.sql.placeholder import is_placeholder, put_placeholder, refuse_real_file
from paxos.sql.startup.sitecustomize import FOLDER, VARIABLE, install


def redirect(path: str | os.PathLike[str], address: str, group: str, *, create: bool = False, **options: Any) -> None:
    """Makes ``sqlite3.connect`` return a connection to a replicated database wherever it is given this path.

    The redirection lasts until the process ends. It covers all threads and child Python programs. Call this function before
    you import the modules that use the file. It leaves a small placeholder at the path, so that any other access fails.

    ``address``, ``group`` and the options are those of :func:`uri`. With ``create``, a missing database is made.

    :raises ConfigError: a real file is at the path, or the placeholder cannot be created. Nothing was changed.
    :raises Unavailable: no node answers at the address, or the database does not exist.
    """
    uri(address, group, **options)  # refuses a key or a password, which an absolute path would disguise
    # Make the paths absolute, because the program may change its working directory.
    given = os.path.join(os.getcwd(), os.fsdecode(path))
    path = os.path.realpath(given)
    address = f"unix:{os.path.abspath(address[5:])}" if address.startswith("unix:") else address
    options |= {key: os.path.abspath(file) for key, file in options.items() if key.startswith("tls_") and file}
    parameters = uri(address, group, **options).partition("?")[2]
    refuse_real_file(path, group)
    try:
        connect(address, group, **options).close()
    except Unavailable as error:
        if not (create and isinstance(error.__cause__, UnknownGroup)):
            raise
        credentials = {key: value for key, value in options.items() if key not in ("reads", "lock_timeout")}
        with connect_sync(address, **credentials) as client:
            client.create_group(group, kind="sql")
    if not is_placeholder(path):
        put_placeholder(path, group)
    files = dict.fromkeys([path, given], f"file:{quote(os.fsencode(path))}?{parameters}&group={quote(group, safe='')}")
    install(json.dumps(files))
    os.environ[VARIABLE] = json.dumps(json.loads(os.environ.get(VARIABLE, "{}")) | files)
    others = [each for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each != FOLDER]
    os.environ["PYTHONPATH"] = os.pathsep.join([FOLDER, *others]) if any(others) else FOLDER
