"""Finding gloo's sockets. That they end a blocked collective is shown in tests/inprocess/e2e/test_inprocess.py."""

from __future__ import annotations

import os
import socket

import pytest

from rdzv.inprocess import gloo_sockets


def test_a_thread_of_gloo_that_runs_at_first_is_not_taken_for_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[set[gloo_sockets.Socket]] = [{(5, 6)}, *[set()] * 10]
    monkeypatch.setattr(gloo_sockets, "_found", looks.pop)
    assert gloo_sockets.are_visible()


def test_hidden_system_calls_are_noticed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[set[gloo_sockets.Socket]] = [{(5, 6)}, set()]
    monkeypatch.setattr(gloo_sockets, "_found", looks.pop)
    monkeypatch.setattr(gloo_sockets, "read_or_empty", lambda _: "")
    assert not gloo_sockets.are_visible()


def test_looking_for_connections_does_not_change_them() -> None:
    """A script may have called setdefaulttimeout, for its downloads. torch's store needs a connection that blocks."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as connection:
            socket.setdefaulttimeout(5)
            try:
                found = gloo_sockets.open_sockets(to_port=port)
            finally:
                socket.setdefaulttimeout(None)
            assert found == {(connection.fileno(), os.fstat(connection.fileno()).st_ino)}
            assert os.get_blocking(connection.fileno())
