"""The middleware for databases with ``reads="request"``."""

from collections.abc import Callable
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.utils.decorators import sync_and_async_middleware

from paxos.sql.request_block import request


def request_reads(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Runs each request in :func:`paxos.sql.request`. The body of a streaming response runs outside that block."""

    async def respond(incoming: Any) -> Any:
        with request():
            return await get_response(incoming)

    return respond if iscoroutinefunction(get_response) else request()(get_response)


sync_and_async_middleware(request_reads)
