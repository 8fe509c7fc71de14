"""Stand in for a process that a server forks: pass on descriptors and signals, and end as that process does.

It starts many times in each job, so it imports only compiled modules.
"""

import _signal as signal
import _socket as socket
import _struct as struct
import fcntl
import marshal
import posix
import sys

FORWARDED = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}


def is_open(descriptor):
    try:
        posix.fstat(descriptor)
    except OSError:
        return False
    return True


def request_fork(arguments):
    """Return the connection on which the server sends the pid, and later the exit code."""
    inherited = list(filter(is_open, map(int, posix.listdir("/proc/self/fd"))))
    request = {
        "python": sys.argv[0],
        "arguments": arguments,
        "environ": posix.environ,
        "directory": posix.getcwd(),
        "descriptors": inherited,
        "ignored": [number for number in FORWARDED if signal.getsignal(number) == signal.SIG_IGN],
    }
    lifeline, _open_until_exit = posix.pipe()
    packed = b"".join(struct.pack("i", descriptor) for descriptor in (lifeline, *inherited))
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(sys.argv[0] + (".tools" if arguments[0] in ("-c", "-m") else ".scripts"))
    server.sendmsg([marshal.dumps(request)], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, packed)])
    for descriptor in (lifeline, *inherited):
        posix.close(descriptor)
    return server


def forward_signals(server):
    """Return the exit code, or the negative signal."""
    pid = int(server.recv(32))
    fcntl.fcntl(server, fcntl.F_SETOWN, posix.getpid())
    fcntl.fcntl(server, fcntl.F_SETFL, posix.O_ASYNC | posix.O_NONBLOCK)
    while True:
        try:
            return int(server.recv(32))
        except BlockingIOError:
            number = signal.sigwait({signal.SIGIO, *FORWARDED})
        if number != signal.SIGIO:
            try:
                posix.kill(pid, number)
            except ProcessLookupError:
                continue


def main(arguments):
    if arguments[0] == "-S":  # such a program imports no package
        posix.execv(sys.executable, [sys.executable, *arguments])
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGIO, *FORWARDED})
    code = forward_signals(request_fork(arguments))
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
        posix.kill(posix.getpid(), -code)
    posix._exit(code)


main(sys.argv[1:])
