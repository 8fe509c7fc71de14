"""Log files where a plug-in of torchrun places them (--logs-specs).

A plug-in is a subclass of torch's LogsSpecs, with an entry point in the group `torchrun.logs_specs`. So this process
must import torch. All calls of a plug-in run in a thread, because it may create folders on a mount that hangs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.options import Options
from rdzv.node.cli.values import LOGS_SPECS
from rdzv.node.output.log_files import ERR, OUT
from rdzv.node.output.log_writer import HUNG_S, NO_RESPONSE


@dataclass(frozen=True, slots=True)
class Placed:
    """The files of a round. Streams are OUT or ERR."""

    error_files: list[str]  # by local rank
    logs: Mapping[tuple[int, int], str]  # by local rank and stream; empty: only shown; os.devnull: neither
    teed: frozenset[tuple[int, int]]  # shown as well
    filtered: Mapping[int, str]  # by stream


class LogsPlugin:
    """The plug-in that the options name."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._kind: Any = None  # its class
        self._specs: Any = None
        self._is_busy = False

    async def place(self, envs: Mapping[int, dict[str, str]]) -> Placed:
        """Return the files for workers with these variables, by local rank. Raises OSError if the file system fails or
        hangs, and ValueError if the plug-in has another error."""
        if self._kind is None:
            self._kind = await run_blocking(self._import, within_s=None)
        if not self._is_busy:  # since an earlier round
            with suppress(TimeoutError):
                return await run_blocking(lambda: self._place(envs), within_s=HUNG_S)
        raise OSError(NO_RESPONSE)

    def _place(self, envs: Mapping[int, dict[str, str]]) -> Placed:
        with self._calling():
            if self._specs is None:
                self._specs = self._load()
            found = self._specs.reify({local_rank: dict(env) for local_rank, env in envs.items()})
            logs = {(rank, OUT): str(path) for rank, path in found.stdouts.items()}
            logs |= {(rank, ERR): str(path) for rank, path in found.stderrs.items()}
            return Placed(
                error_files=[str(found.error_files.get(local_rank, "")) for local_rank in sorted(envs)],
                logs={key: logs[key] for rank in envs for key in ((rank, OUT), (rank, ERR))},
                teed=frozenset(
                    {*((rank, OUT) for rank in found.tee_stdouts), *((rank, ERR) for rank in found.tee_stderrs)}
                ),
                filtered={OUT: found.filtered_stdout, ERR: found.filtered_stderr},
            )

    @contextlib.contextmanager
    def _calling(self) -> Iterator[None]:
        self._is_busy = True
        try:
            yield
        except OSError:
            raise
        except Exception as error:
            raise ValueError(f"--logs-specs={self._options.logs_specs}: {type(error).__name__}: {error}") from error
        finally:
            self._is_busy = False

    def _import(self) -> Any:
        from importlib.metadata import entry_points

        with self._calling():
            (entry,) = entry_points(group=LOGS_SPECS, name=self._options.logs_specs or "")
            return entry.load()

    def _load(self) -> Any:
        from torch.distributed.elastic.multiprocessing import Std

        options = self._options
        return self._kind(
            log_dir=options.log_dir,
            redirects=Std.from_str(options.redirects),
            tee=Std.from_str(options.tee),
            local_ranks_filter=set(options.local_ranks_filter) or None,
        )
