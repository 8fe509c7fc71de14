import socket


class TCPStore:
    """Holds the listening socket as long as torch's store would, and serves no client."""

    def __init__(self, *_, master_listen_fd, **__):
        self.listener = socket.socket(fileno=master_listen_fd)
