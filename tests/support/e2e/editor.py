"""What an editor does with debugpy: attach to a process and its children, set a breakpoint, and follow the stops."""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from pathlib import Path
from typing import Any


class Editor:
    def __init__(self, port: int, source: Path, line: int) -> None:
        self._port, self._breakpoints = port, {"source": {"path": str(source)}, "breakpoints": [{"line": line}]}
        self.attached: list[int] = []  # the pids of the children
        self.stopped: list[int] = []
        self.may_continue = threading.Event()

    def attach(self, settings: dict[str, Any] | None = None) -> None:
        """Begin the session of the first process, or of the child that these settings describe."""
        settings = settings or {
            "name": "job",
            "request": "attach",
            "connect": {"host": "127.0.0.1", "port": self._port},
        }
        threading.Thread(target=self._follow, args=(settings,), daemon=True).start()

    def _follow(self, settings: dict[str, Any]) -> None:
        with (
            contextlib.suppress(ConnectionError),  # the debugger ends with its process
            socket.create_connection(("127.0.0.1", self._port)) as link,
            link.makefile("rb") as replies,
        ):
            sent = 0

            def request(command: str, arguments: dict[str, Any]) -> None:
                nonlocal sent
                sent += 1
                body = json.dumps({"seq": sent, "type": "request", "command": command, "arguments": arguments})
                link.sendall(f"Content-Length: {len(body)}\r\n\r\n{body}".encode())

            request("initialize", {"adapterID": "debugpy", "pathFormat": "path", "linesStartAt1": True})
            request("attach", settings)
            for header in replies:
                replies.readline()
                message = json.loads(replies.read(int(header.partition(b":")[2])))
                match message.get("event"):
                    case "initialized":
                        request("setBreakpoints", self._breakpoints)
                        request("configurationDone", {})
                    case "debugpyAttach":
                        self.attached.append(message["body"]["subProcessId"])
                        self.attach(message["body"])
                    case "terminated":
                        request("disconnect", {})  # the debugger then closes the connection
                    case "stopped":
                        self.stopped.append(settings.get("subProcessId", 0))
                        self.may_continue.wait()
                        request("continue", {"threadId": message["body"]["threadId"]})
