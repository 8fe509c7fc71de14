"""The spawner's side of learning: read the workers' imports, and know when the node is calm enough to learn them."""

from __future__ import annotations

import time

from .preload.import_log import LogReader
from .preload.tested import FRAMEWORKS
from .zygote_process import NEVER

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..wire import Body
    from .preload.lesson import Lesson

# The logs are read this many times in the time that makes a node calm, and once in this time afterwards.
READS = 4
# A worker in the middle of an import needs this many times as long. The import is slow, or it runs the training.
PATIENCE = 5
# After this many times as long without calm, any moment between two imports counts as calm.
UNREST_MAX = 15


class _Worker:
    def __init__(self, generation: int) -> None:
        self.log = LogReader()
        self.generation = generation
        self.has_news = False
        self.is_starting = True


class WorkerImports:
    """The imports of the forked workers. The node is calm `calm_s` after the last start, stop or new import."""

    def __init__(self, lesson: Lesson, calm_s: float, post: Callable[[Body], object]) -> None:
        self._lesson, self._calm_s, self._post = lesson, calm_s, post
        self._workers: dict[int, _Worker] = {}  # by the id in messages
        self._ended: list[_Worker] = []  # of the last round, with news
        self.calm_at = self._news_at = 0.0
        self._unrest_since = NEVER
        self.due_at = NEVER

    @property
    def has_news(self) -> bool:
        """Whether workers have made imports that the lesson will get when the node is calm."""
        return self.has_unread_ends or any(worker.has_news for worker in self._workers.values())

    @property
    def has_unread_ends(self) -> bool:
        """Whether a worker has ended with imports that the lesson does not have yet."""
        return bool(self._ended)

    @property
    def has_framework(self) -> bool:
        """Whether a worker has begun to import one."""
        return any(name in it.log.imported.names for it in self._workers.values() for name in FRAMEWORKS)

    def open(self, ident: int, generation: int) -> int:
        """Return the descriptor for a worker's log. `generation`: of its zygote. Raises OSError."""
        self.close(ident)
        worker = self._workers[ident] = _Worker(generation)
        self.disturb()
        return worker.log.fd

    def disturb(self) -> None:
        now = self._news_at = time.monotonic()
        self.calm_at, self.due_at = now + self._calm_s, now + self._calm_s / READS

    def announce_stop(self, keep: set[int]) -> None:
        for ident, worker in self._workers.items():
            if ident not in keep:
                worker.log.announce_stop()

    def close(self, ident: int) -> Body:
        """Forget a worker. Return the generation of its zygote, how long it has run, and how it has ended."""
        if (worker := self._workers.pop(ident, None)) is None:
            return {}
        it = worker.log.imported
        if (worker.log.read() or worker.has_news) and not it.is_importing:
            self._ended = [*self._ended[-READS:], worker]  # a restart must not wait for the lesson
        worker.log.close()
        ran_s = time.monotonic() - it.began_at - sum(it.seconds.values()) if it.began_at else 0.0
        how = {"is_misfit": "" in it.outdated, "is_late": it.is_late, "error": it.error}
        return {"generation": worker.generation, "ran_s": max(0.0, ran_s), **how}

    def read(self, now: float, generation: int) -> bool:
        """Read the logs. Return whether the zygote of this generation has modules that do not fit the script."""
        for ident, worker in self._workers.items():
            if worker.log.read():
                worker.has_news, self._news_at = True, now
                if worker.is_starting:
                    it = worker.log.imported
                    self._post({"is": "imports", "id": ident, "at": it.began_at, "seconds": sum(it.seconds.values())})
        is_importing = any(worker.log.imported.is_importing for worker in self._workers.values())
        self.calm_at = self._news_at + self._calm_s * (PATIENCE if is_importing else 1)
        self._unrest_since = min(self._unrest_since, now)
        if not is_importing and now >= self._unrest_since + UNREST_MAX * self._calm_s:
            self.calm_at = min(self.calm_at, now)
        if now < self.calm_at:
            self.due_at = now + self._calm_s / READS
            return False
        self._unrest_since = NEVER
        self.due_at = now + self._calm_s if self._workers else NEVER
        news, self._ended = [*self._ended, *(it for it in self._workers.values() if it.has_news)], []
        outdated: dict[str, str] = {}
        for worker in news:
            worker.has_news = worker.is_starting = False
            outdated.update(worker.log.imported.outdated if worker.generation == generation else {})
            worker.log.imported.outdated.clear()
        if outdated:
            self._lesson.correct(outdated, [worker.log.imported for worker in news])
        for worker in news:
            self._lesson.add(worker.log.imported)
        return bool(outdated)
