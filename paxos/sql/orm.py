"""Settings for Django and SQLAlchemy. Importing this module imports neither of them."""

from typing import TYPE_CHECKING, Any

from paxos.remote.rpc.addresses import parse_endpoint
from paxos.sql.connection import uri

if TYPE_CHECKING:
    from sqlalchemy import URL


def _checked_uri(address: str, group: str, **options: Any) -> str:
    name = uri(address, group, **options)
    parse_endpoint(address)  # an ORM connects late: a wrong address would pass all tests, and fail the first request
    return name


def django_settings(
    address: str, group: str, *, timeout: float = 5.0, password: str | None = None, **options: Any
) -> dict[str, Any]:
    """Returns an entry of ``DATABASES`` for Django. It does not connect, so it needs no running node.

    Each ``atomic`` block takes the write lock at its beginning. If a commit fails, the ``__cause__`` of Django's
    ``OperationalError`` is :exc:`NotCommitted` or :exc:`MayBeCommitted`. Tests use a plain database in memory.

    ``timeout`` is the time in seconds that a writer waits for the write lock. The other arguments are those of :func:`uri`.
    """
    return {
        "ENGINE": "paxos.sql.django_backend.sqlite3",
        "NAME": _checked_uri(address, group, **options),
        "PASSWORD": password or "",  # Django's error pages show NAME, but hide this
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": timeout},
    }


def sqlalchemy_url(
    address: str, group: str, *, timeout: float = 5.0, password: str | None = None, **options: Any
) -> "URL":  # noqa: UP037  # inspect.signature must work without SQLAlchemy
    """Returns the URL for ``create_engine`` or ``create_async_engine`` of SQLAlchemy 2. The latter needs aiosqlite.

    A transaction takes the write lock at its first write. If another writer has changed what it read before, that write
    fails with "database is locked". With ``isolation_level="IMMEDIATE"``, it waits for the write lock at its first statement.
    If a commit fails, the ``orig`` of SQLAlchemy's ``OperationalError`` is :exc:`NotCommitted` or :exc:`MayBeCommitted`.

    The arguments are those of :func:`django_settings`. The URL also works as text, in any program whose Python has this package.
    """
    from sqlalchemy import URL

    _checked_uri(address, group, **options)  # validates the options
    given = {"address": address, "timeout": timeout, **options}
    query = {name: str(value) for name, value in given.items() if value is not None}
    return URL.create(
        "sqlite+paxos", query.pop("user", "" if password else None), password, database=group, query=query
    )
