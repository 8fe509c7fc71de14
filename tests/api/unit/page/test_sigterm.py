"""The thread that ends a stopped worker sleeps until its launcher wakes it."""

import mmap
import threading
from types import SimpleNamespace

from rdzv.compat import native
from rdzv.page import sigterm
from rdzv.page.layout import BYTES, Sigterm, Word


def test_the_launcher_wakes_a_thread_that_has_stopped_polling(monkeypatch, tmp_path):
    (path := tmp_path / "page").write_bytes(bytes(BYTES))
    with path.open("r+b") as file:
        of_worker, of_launcher = (memoryview(mmap.mmap(file.fileno(), BYTES)).cast("q") for _ in range(2))
    of_launcher[Word.SIGTERM] = Sigterm.ASK
    monkeypatch.setattr(sigterm, "EARLY_S", 0)
    monkeypatch.setattr(sigterm, "IDLE_S", 3600)
    waits = threading.Semaphore(0)

    def wait(*arguments):
        waits.release()
        return native.wait_for_change(*arguments)

    thread = threading.Thread(target=sigterm._follow, args=(SimpleNamespace(words=of_worker), wait), daemon=True)
    thread.start()
    assert waits.acquire(timeout=60)
    assert not waits.acquire(timeout=3 * sigterm.LOOK_S), "it polls"
    of_launcher[Word.SIGTERM] = Sigterm.END
    native.wake(of_launcher, Word.SIGTERM)
    thread.join(60)
    assert not thread.is_alive()
