"""A worker of Django that reads a counter, and writes it back. The functions run in a process beside a node."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import paxos

# Django refuses to work on the thread of an event loop, and each thread has its own connection.
_thread = ThreadPoolExecutor(1)
_models: list[Any] = []


def _set_up(address: str, group: str) -> None:
    import django
    from django.conf import settings
    from django.db import connection, models

    settings.configure(DATABASES={"default": paxos.sql.django_settings(address, group)})
    django.setup()

    class Counter(models.Model):
        value = models.IntegerField()

        class Meta:
            app_label = "bench"

    _models.append(Counter)
    if not connection.introspection.table_names():
        with connection.schema_editor() as editor:
            editor.create_model(Counter)
        Counter.objects.create(pk=1, value=0)


def _count(seconds: float) -> dict[str, Any]:
    from django.db import transaction

    values, longest, began = [], 0.0, time.monotonic()
    while (now := time.monotonic()) < began + seconds or not values:
        with transaction.atomic():
            counter = _models[0].objects.get(pk=1)
            counter.value += 1
            counter.save()
        values.append(counter.value)
        longest = max(longest, time.monotonic() - now)
    return {"values": values, "longest": longest, "began": began, "ended": now}


async def set_up(client: paxos.Client, address: str, group: str) -> None:
    await asyncio.wrap_future(_thread.submit(_set_up, address, group))


async def count(client: paxos.Client, seconds: float) -> dict[str, Any]:
    """Returns the values that this worker has written, and its times. It repeats no transaction: an error ends the process."""
    return await asyncio.wrap_future(_thread.submit(_count, seconds))
