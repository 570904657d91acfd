"""The object stores that can hold an archive, the continuous backup of a cluster: a folder, or a bucket of S3, GCS or Azure.

archive_format.py uses them through :class:`ObjectStore`. One name never gets two contents, so a store needs no conditional
writes, and each request can be repeated. Buckets are reached through the package obstore.

A node retries failed requests itself, in store_requests.py. A tool such as a restore opens its store as *patient* instead: a read
then waits here for a bucket that is unreachable.
"""

import os
import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol
from urllib.parse import unquote

from paxos.config import ArchiveUrl
from paxos.errors import ConfigError, StorageError
from paxos.group.backups.backup_file import new_file
from paxos.group.tasks.background import Background
from paxos.logger import logger
from paxos.native.log._data_dir import sync_directory
from paxos.node.archive.store_credentials import read_store_credentials, store_options

#: A FolderStore leaves a quarter of its volume free, up to this many bytes and inodes, because a node may share the volume.
RESERVE_BYTES, RESERVED_INODES = 8 << 30, 1 << 18
#: With ``patient``, a read is retried for ``OUTAGE_SECONDS``, ``PAUSE_SECONDS`` apart. It warns every ``WARN_EVERY_SECONDS``.
OUTAGE_SECONDS, PAUSE_SECONDS, WARN_EVERY_SECONDS = 900.0, 2.0, 30.0
# obstore has one class for most errors, so only their texts tell them apart.
_TRANSIENT: Final = re.compile(
    r"status code: (408|429|5(?!01))|<Code>RequestTimeout<|HTTP error: (?!builder)(?!.*kind: InvalidData)"
    r"|Content-Range header not present",  # obstore resumes a broken download with a range, which a store may ignore
    re.DOTALL,
)
_NO_CREDENTIALS: Final = re.compile(
    r"/latest/(api/token|meta-data/)|/computeMetadata/|/metadata/identity/|Missing (AccessKeyId|SecretAccessKey)"
)


class _TransientStoreError(StorageError):
    """A transient failure: the same request may succeed later."""


class ObjectStore(Protocol):
    """Immutable objects with names such as ``a/b/c``. The methods block, raise StorageError, and are thread-safe."""

    location: str
    """Names the store in messages. It has no credentials."""
    parallel: int
    """The number of requests that are worth making at the same time."""

    def put(self, name: str, data: bytes) -> None:
        """Makes an object durable. If the name exists, it must have the same content."""

    def get(self, name: str, most: int) -> bytes | None:
        """Returns up to ``most`` bytes of an object, or None if it does not exist."""

    def names(self, folder: str) -> list[str]:
        """Returns the base names of the objects and folders in a folder, in sorted order."""

    def delete(self, names: Sequence[str]) -> None:
        """Deletes objects, ignoring any that do not exist."""


def open_store(url: ArchiveUrl, *, patient: bool) -> ObjectStore:
    """Returns the store without contacting it. ``patient``: reads wait for an unreachable bucket. Raises ConfigError."""
    return FolderStore(Path(url.location)) if url.is_folder else Bucket(url.location, url.credentials, patient=patient)


class FolderStore:
    """A store whose files only their owner can read."""

    parallel = 1

    def __init__(self, path: Path) -> None:
        self._path = path.absolute()
        self.location = str(self._path)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(f"{error.filename or self.location}: {error.strerror or error}") from error

    def put(self, name: str, data: bytes) -> None:
        path = self._path / name
        with self._translate_errors():
            self._check_space(name, len(data))
            for folder in reversed(path.parents[: name.count("/") + 1]):
                with suppress(FileExistsError):
                    folder.mkdir(0o700)
                    sync_directory(folder.parent)
            try:
                with new_file(path) as file:
                    file.write(data)
            except ConfigError:  # the object may exist already, from an earlier attempt
                path.stat()  # raises if the folder is gone
                sync_directory(path.parent)  # an earlier attempt may have failed just before this step

    def _check_space(self, name: str, size: int) -> None:
        """Raises StorageError if an object of ``size`` bytes would use the reserve of the file system."""
        volume = os.statvfs(next(filter(Path.exists, (self._path / name).parents)))
        for unit, total, left, most in (
            ("bytes", volume.f_blocks * volume.f_frsize, volume.f_bavail * volume.f_frsize - size, RESERVE_BYTES),
            ("inodes", volume.f_files, volume.f_favail - len(Path(name).parts), RESERVED_INODES),
        ):
            reserve = min(total // 4, most)
            # Pruning must write a notice of expiry before it can free space. So a notice may use half the reserve.
            must_stay_free = reserve // 2 if "/expired/" in name else reserve
            if total and left < must_stay_free:  # some file systems report a total of 0
                raise StorageError(
                    f"{self.location} is full, because an archive leaves {reserve:,} {unit} of its volume free. "
                    "Enlarge the volume"
                )

    def get(self, name: str, most: int) -> bytes | None:
        with self._translate_errors(), suppress(FileNotFoundError), open(f"{self.location}/{name}", "rb") as file:
            return file.read(min(most, os.fstat(file.fileno()).st_size))
        return None

    def names(self, folder: str) -> list[str]:
        with self._translate_errors(), suppress(FileNotFoundError):
            return sorted(os.listdir(self._path / folder))
        return []

    def delete(self, names: Sequence[str]) -> None:
        with self._translate_errors():
            for name in names:
                (self._path / name).unlink(missing_ok=True)
            for folder in {(self._path / name).parent for name in names}:
                for left in folder.glob(".[0-9a-f]*.unfinished"):  # left by a crash; a running upload is just retried
                    left.unlink(missing_ok=True)
                with suppress(OSError):  # the folder is not empty
                    folder.rmdir()


class Bucket:
    """A store that obstore reaches with the credentials in the file ``credentials``, or in the environment."""

    parallel = 16

    def __init__(self, location: str, credentials: str | None = None, *, patient: bool = False) -> None:
        self.location, self._patient = location, patient
        self._has_read = False  # whether a read has succeeded, which shows that there are credentials
        self._next_warning_at = 0.0
        self._credentials = read_store_credentials(location, credentials)
        try:
            import obstore
        except ImportError as error:
            raise ConfigError(
                f"the archive {location} needs the package obstore: install the extra `archive`"
            ) from error
        self._errors = obstore.exceptions
        # Object lock needs a checksum header, but some stores reject it. So S3 gets one client without it and one with it, and
        # put() finds out which one works. Bulk deletes always send that header, so they are disabled.
        s3 = {"disable_bulk_delete": True}
        configs: Any = [s3, s3 | {"checksum_algorithm": "sha256"}] if location.startswith("s3") else [{}]
        retries: Any = {"max_retries": 3, "retry_timeout": timedelta(seconds=10)}
        options = store_options(location, self._credentials)
        try:
            with self._translate_errors():
                make: Any = partial(obstore.store.from_url, location)
                if location.startswith("s3"):  # from_url() refuses the key aws_endpoint_url_s3
                    bucket, _, prefix = location.removeprefix("s3://").partition("/")
                    make = partial(obstore.store.S3Store, bucket, prefix=unquote(prefix).strip("/") or None)
                self._clients = [make(retry_config=retries, **options, **config) for config in configs]
        except StorageError as error:
            raise ConfigError(f"the archive cannot be used: {error}") from None
        self._store = self._clients[0]  # the client that made the last upload

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turns the errors of obstore into StorageErrors whose texts have no credentials."""
        try:
            yield
        except (self._errors.BaseError, OSError, ValueError) as error:
            text = _explained(str(error), self._credentials)
            if not self._has_read and _NO_CREDENTIALS.search(text):
                raise StorageError(
                    f"{self.location}: the credentials are missing. Give this machine a role, or add ?credentials=FILE to the "
                    f"archive; see `paxos help backup`. The search for them has ended with: {text}"
                ) from None
            error_type = _TransientStoreError if _TRANSIENT.search(str(error)) else StorageError
            raise error_type(f"{self.location}: {text}") from None
        except BaseException as error:
            if type(error).__name__ != "PanicException":  # no module exports this Rust class
                raise
            raise StorageError(
                f"{self.location}: obstore cannot make a request. Look in the credentials for an endpoint without https://, and "
                "for credentials with a line break"
            ) from None

    def put(self, name: str, data: bytes) -> None:
        refusals = []
        for client in sorted(self._clients, key=lambda each: each is not self._store):  # the last good one first
            try:
                with self._translate_errors():
                    client.put(name, data, use_multipart=False)
            except _TransientStoreError:
                raise
            except StorageError as error:
                refusals.append(str(error))
            else:
                self._store = client
                return
        if self.get(name, 1) is None:  # an object lock may reject the retry of an upload whose response was lost
            raise StorageError(". Then: ".join(dict.fromkeys(refusals)))

    def _read[R](self, request: Callable[[], R]) -> R:
        """Makes a read request. A patient store retries it after transient failures, for up to ``OUTAGE_SECONDS``."""
        deadline = time.monotonic() + OUTAGE_SECONDS
        while True:
            attempt = _in_thread(request)  # Ctrl-C does not interrupt obstore
            while self._patient and not wait([attempt], WARN_EVERY_SECONDS).done:
                self._warn_of_waiting(f"{self.location}: it is slow, or does not answer")
            try:
                with self._translate_errors():
                    answer = attempt.result()
                self._has_read = True
                return answer
            except _TransientStoreError as error:
                if not self._patient or time.monotonic() > deadline:
                    raise
                self._warn_of_waiting(f"{error}. Trying again for {deadline - time.monotonic():.0f} s")
            time.sleep(PAUSE_SECONDS)

    def _warn_of_waiting(self, why: str) -> None:
        if (now := time.monotonic()) >= self._next_warning_at:
            self._next_warning_at = now + WARN_EVERY_SECONDS
            logger.warning("waiting for the archive %s", why)

    def get(self, name: str, most: int) -> bytes | None:
        def get() -> bytes | None:
            data = bytearray()
            with suppress(FileNotFoundError):
                # Ask for no range: if it goes beyond the end of the object, stores answer with 206, 200 or 416.
                for part in self._store.get(name).stream(min_chunk_size=min(most, 1 << 20)):
                    data += part
                    if len(data) >= most:
                        break
                return bytes(memoryview(data)[:most])
            return None

        return self._read(get)

    def names(self, folder: str) -> list[str]:
        found = self._read(lambda: self._store.list_with_delimiter(folder))
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return sorted(path.rpartition("/")[2] for path in paths)

    def delete(self, names: Sequence[str]) -> None:
        def delete(name: str) -> None:
            with self._translate_errors(), suppress(FileNotFoundError):
                self._store.delete(name)

        list(in_parallel(self, delete, names))


def _explained(error: str, credentials: dict[str, str]) -> str:
    """Returns the error text without credentials. A server may echo the key and the token, and a URL may contain a signature."""
    if re.search("<Code>(NoSuchBucket|ContainerNotFound)<", error):
        return "the bucket does not exist: create it, or correct its name"
    if re.search(r" http://.* builder error", error):
        return "the endpoint has no TLS: use https://, or allow it with a variable such as AWS_ALLOW_HTTP=true"
    if "UnknownIssuer" in error:
        return (
            "the certificate of the store has an unknown authority: name its file in a variable such as AWS_CA_BUNDLE"
        )
    for name, value in [*credentials.items(), *os.environ.items()]:
        if len(value) > 3 and re.match("(AWS|AZURE|GOOGLE)_.*(KEY|SECRET|TOKEN)", name):
            error = error.replace(value, f"${name}")
    # Keep the text up to the body of the response, and up to its status code.
    text = re.sub(r"(status code: [^:]*).*", r"\1", re.split(r'[<{\n]|: string "', error)[0])
    # Remove the query and the user of each URL, and the duration of the request.
    text = re.sub(r"\?\S*|(?<=//)[^/\s]*@| in [\d.]+.?s\b.*?(?= - )", "", text)
    cause = re.search(r"(?<=<Code>)\w+(?=</Code>)|ConnectionRefused|InvalidCertificate|TimedOut|dns error", error)
    message = re.search(r"(?<=<Message>)[^<\x00-\x1f]{1,300}", error)
    # The credentials of a role are not in the environment. They follow a label, or they are long random strings.
    labelled = r"(?i:authorization|credential|token|sig|signature)['\"]?[=:,].*"
    random = r"(?=[\w+/=%.~-]*[A-Z\d]{2})[\w+/=%.~-]{20,}"
    pieces = [text]
    if cause is not None:
        pieces.append(cause[0])
    if message is not None:
        pieces.append(re.sub(f"{labelled}|{random}", "...", message[0]))
    return ": ".join(filter(None, pieces))


def _in_thread[R](work: Callable[..., R], *arguments: object) -> Future[R]:
    """Runs ``work`` on a daemon thread. A thread pool is joined at exit, so a hung store would keep the process alive."""
    future: Future[R] = Future()

    def run() -> None:
        try:
            future.set_result(work(*arguments))
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="paxos-archive", daemon=True).start()
    except RuntimeError as error:
        future.set_exception(StorageError(f"no thread can be started for a request: {error}"))
    return future


def in_parallel[T, R](store: ObjectStore, request: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Like ``map``, with up to ``store.parallel`` requests in flight."""
    in_flight: deque[Future[R]] = deque()
    for item in items:
        if store.parallel == 1:
            yield request(item)
            continue
        in_flight.append(_in_thread(request, item))
        if len(in_flight) == store.parallel:
            yield in_flight.popleft().result()
    while in_flight:
        yield in_flight.popleft().result()


class RequestThreads:
    """Like ``Background.run``, for requests to a store. They use no thread of the node, and do not delay its close."""

    def __init__(self, background: Background) -> None:
        self._background = background

    def __call__[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        def ended(future: Future[T]) -> None:
            error = future.exception()
            self._background.soon(lambda: done(None if error else future.result(), error))

        _in_thread(work).add_done_callback(ended)
