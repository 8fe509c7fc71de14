"""Find the leader of a job in its arbiter. The launcher, the stores and the operators' tool all use this."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from concurrent import futures
from typing import TYPE_CHECKING, Any, TypeVar

from rdzv.net import credentials
from rdzv.net.arbiters import Arbiter, Etcd, Folder
from rdzv.net.endpoints import Endpoint, parse_endpoint
from rendezvousd.common import folder_tree
from rendezvousd.common.hints import Hint, etcd_prefix, parse_hint, unescaped
from rendezvousd.common.threads import in_thread

if TYPE_CHECKING:
    from rdzv.net.etcd_reader import EtcdReader

T = TypeVar("T")

LOOK_S = 3.0
ENDED_S = 300.0  # for this long a daemon, too, knows an ended job


class Resolver:
    """Its calls block for a limited time, and raise OSError with a text for users. Any thread may call them."""

    def __init__(self, arbiter: Arbiter, run_id: str) -> None:
        self.arbiter, self.run_id = arbiter, run_id
        self._reader: EtcdReader | None = None
        self._secret = ""
        self._running: dict[tuple[int, str], futures.Future[Any]] = {}  # by process id, because a fork has no threads

    def __str__(self) -> str:
        return str(self.arbiter)

    def hint(self, within_s: float = LOOK_S) -> Hint:
        """Return what the leader has published. Its address is empty if no daemon leads."""
        return self._bounded(self._hint, within_s)

    def leader(self, within_s: float = LOOK_S) -> Endpoint:
        """Return the address of the leader, which may be stale."""
        return self.endpoint_of(self.hint(within_s))

    def last_hint(self) -> Hint:
        """Return the hint, or without a leader the end of the job, if that was a short time ago."""
        return self._bounded(self._last_hint, LOOK_S)

    def call(self, name: str) -> None:
        """Leave a call for a leader that cannot be reached (see hints.call_name)."""

        def call() -> None:
            if isinstance(self.arbiter, Folder):
                return folder_tree.write_call(folder_tree.tree_of(self.arbiter.path, self.run_id), name)
            return self._etcd(self.arbiter).put_while(self._key(f"calls/{name}"), self._key("hint"))

        self._bounded(call, LOOK_S)

    def endpoint_of(self, hint: Hint) -> Endpoint:
        """Return the address in a hint."""
        try:
            return parse_endpoint(hint.address)
        except ValueError:
            raise OSError(f"no daemon leads job {self.run_id!r} at {self}") from None

    def run_ids(self) -> list[str]:
        """Return the ids of all jobs in the arbiter that have a leader."""
        if isinstance(self.arbiter, Folder):
            self.hint(LOOK_S)  # a listing may take long, but a folder that hangs is reported sooner
        return self._bounded(self._run_ids, 10 * LOOK_S)

    def metadata(self, environ: Mapping[str, str] | None = None) -> tuple[tuple[str, str], ...]:
        """Return what proves the token with each call: the user's own token, or the secret in the folder."""
        environ = os.environ if environ is None else environ
        if credentials.is_given(environ) or not isinstance(self.arbiter, Folder):
            return credentials.metadata(environ)
        self._secret = self._secret or self._bounded(self._read_secret, LOOK_S)
        return credentials.metadata({credentials.TOKEN: self._secret})

    def _read_secret(self) -> str:
        assert isinstance(self.arbiter, Folder)
        return folder_tree.secret(self.arbiter.path, make=False)

    def _hint(self) -> Hint:
        if isinstance(self.arbiter, Folder):
            return _folder_hint(self.arbiter.path, folder_tree.tree_of(self.arbiter.path, self.run_id))
        return self._etcd_hint(self.arbiter, "hint")

    def _last_hint(self) -> Hint:
        if isinstance(self.arbiter, Etcd):
            return hint if (hint := self._hint()).address else self._etcd_hint(self.arbiter, "last")
        folder = self.arbiter.path
        if not os.path.lexists(folder) and os.path.isdir(os.path.dirname(folder)):
            return Hint()  # the first launcher makes it
        hint = self._hint()
        is_old = hint.outcome and folder_tree.hint_age_s(folder_tree.tree_of(folder, self.run_id)) > ENDED_S
        return Hint() if is_old else hint

    def _etcd_hint(self, etcd: Etcd, name: str) -> Hint:
        key = self._key(name)
        return parse_hint(self._etcd(etcd).range(key).get(key, b"").decode(errors="replace")) or Hint()

    def _key(self, name: str) -> bytes:
        assert isinstance(self.arbiter, Etcd)
        return f"{etcd_prefix(self.arbiter.prefix, self.run_id)}/{name}".encode()

    def _run_ids(self) -> list[str]:
        if isinstance(self.arbiter, Folder):
            with folder_tree.explained(self.arbiter.path):
                entries = [it for it in os.scandir(self.arbiter.path) if not it.name.startswith(folder_tree.PRIVATE)]
            ours = (it for it in entries if os.access(os.path.join(it.path, "hint"), os.R_OK))
            return sorted(unescaped(it.name) for it in ours if folder_tree.read_hint(it.path).address)
        base, found = etcd_prefix(self.arbiter.prefix, "").encode(), []
        reader, start = self._etcd(self.arbiter), base
        # one key of each job, because all keys would include its store
        while first := reader.range(start, base[:-1] + b"0", limit=1):
            name = next(iter(first)).removeprefix(base).partition(b"/")[0]
            if reader.range(base + name + b"/hint"):
                found.append(unescaped(name.decode(errors="replace")))
            start = base + name + b"0"
        return sorted(found)

    def _etcd(self, etcd: Etcd) -> EtcdReader:
        from rdzv.net.etcd_reader import EtcdReader  # it imports gRPC

        self._reader = self._reader or EtcdReader(etcd)
        return self._reader

    def _bounded(self, call: Callable[[], T], within_s: float) -> T:
        """Return the result of `call` from another thread. While a call hangs, later ones wait for the same thread."""
        key = (os.getpid(), call.__name__)
        running = self._running.get(key)
        if running is None or running.done():
            running = self._running[key] = in_thread(call, "resolver")
        if not futures.wait([running], within_s).done:
            is_folder = isinstance(self.arbiter, Folder)
            raise OSError(
                folder_tree.hangs(str(self).removeprefix("file://")) if is_folder else f"{self} does not answer"
            )
        result: T = running.result()
        return result


def _folder_hint(folder: str, tree: str) -> Hint:
    try:
        return folder_tree.read_hint(tree)
    except folder_tree.FolderError as error:
        if isinstance(error.__cause__, FileNotFoundError) and os.path.isdir(folder):
            return Hint()  # the job has not begun, or its tree was removed
        raise
