"""The directories in which daemons elect a leader and keep their jobs. All functions block.

    <folder>/.xsecret-<uid>    the token of this user's jobs
    <folder>/<run id>/         the tree of a job whose daemon moves; a standing daemon has `.xdaemon`
        format                 `major.minor id`; the id is random
        head/<baton>           one empty file, which is only renamed (backends/baton.py)
        data/<state>           written once (backends/folder_state.py)
        hint/<hint>            empty directories, whose names have the leader's address (hints.py)
        calls/<call>           empty directories of nodes that cannot reach the leader, which removes them (hints.py)

Files that are replaced are never opened by clients. With NFS 4, a reader that dies would block their replacement for
over a minute.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Iterator

from rendezvousd.common.hints import Hint, escaped, parse_hint

MAJOR, MINOR = 1, 0  # of the tree and of its state files, by the rules of core/persistence/records.py
NO_STATE = "none"
FIRST_BATON = f"0.0.{NO_STATE}.free"
FOLDERS = ("head", "data", "hint")
PRIVATE = ".x"  # no escaped run id begins with it
TTL_S = 5.0
LUSTRE_TTL_S = 20.0  # before Lustre 2.15, each rename takes a lock of the whole file system
SHARED = ("nfs", "nfs4", "lustre", "gpfs", "ceph", "beegfs", "wekafs")
LOCAL = ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "tmpfs", "ramfs", "overlay")
MOUNTS = "/proc/self/mountinfo"
NOBODY = 65534  # the owner of root's files on an NFS export with root_squash
USE_TOKEN = "set the same RENDEZVOUSD_TOKEN on all nodes"
# With these errors the same command may work later.
_PASSING = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EBUSY)

_ADVICE = {
    errno.ENOENT: "check the path, and that its file system is mounted",
    errno.EROFS: "mount it for writing",
    errno.EACCES: "choose a folder in which this user may write (on NFS, root usually writes as nobody)",
    errno.ENOSPC: "free some space",
    errno.EDQUOT: "free some space, or raise the quota",
}


class FolderError(OSError):
    """The folder cannot be used. The text is for users."""

    @property
    def is_passing(self) -> bool:
        """Whether the file system is in trouble, and the user has made no mistake."""
        return isinstance(self.__cause__, OSError) and self.__cause__.errno in _PASSING


class StaysOpen(FolderError):
    """The file system does not keep other users out of a file."""


def describe(folder: str, error: OSError) -> str:
    """Return what is wrong with the folder, and the remedy."""
    if isinstance(error, FolderError):
        return str(error)
    advice = _ADVICE.get(error.errno or 0)
    return f"the folder {folder} cannot be used: {error.strerror or error}" + (f"; {advice}" if advice else "")


def hangs(folder: str) -> str:
    """Return that calls in the folder do not return."""
    return f"the folder {folder} does not respond; check its file server"


@contextlib.contextmanager
def explained(folder: str) -> Iterator[None]:
    """Raise FolderError in place of each OSError."""
    try:
        yield
    except OSError as error:
        raise FolderError(describe(folder, error)) from error


def tree_of(folder: str, run_id: str) -> str:
    """Return the path of a job's tree. An empty run id stands for all jobs of a standing daemon."""
    return os.path.join(folder, escaped(run_id) or f"{PRIVATE}daemon")


def mounts() -> Iterator[tuple[str, str]]:
    """Yield each mount point with the type of its file system. Raises OSError.

    psutil's `disk_partitions` touches each mount before its version 6, so any dead file server would block it.
    """
    with open(MOUNTS, errors="surrogateescape") as lines:
        for line in lines:
            before, _, after = line.partition(" - ")
            yield re.sub(r"\\([0-7]{3})", lambda it: chr(int(it[1], 8)), before.split(" ")[4]), after.split(" ")[0]


def file_system(path: str) -> str:
    """Return the type of the file system that has this path; empty: unknown."""
    path, longest, found = os.path.join(os.path.realpath(path), ""), 0, ""
    with contextlib.suppress(OSError):
        for point, kind in mounts():
            if path.startswith(os.path.join(point, "")) and len(point) >= longest:  # a later mount hides an earlier one
                longest, found = len(point), kind
    return found


def default_ttl_s(folder: str) -> float:
    """Return how long a leader in this folder may be silent."""
    return LUSTRE_TTL_S if file_system(folder) == "lustre" else TTL_S


def prepare(folder: str, *, shared: bool, vouch: str) -> None:
    """Check the file system, and make the folder if its parent exists. `shared`: several hosts use it. `vouch`: the
    option that skips the check; empty: it is given. Raises FolderError."""
    with explained(folder):
        os.stat(os.path.join(os.path.dirname(folder), "."))  # triggers an automount
        with contextlib.suppress(FileNotFoundError):
            os.stat(os.path.join(folder, "."))
        kind = file_system(folder)
        if vouch and kind not in SHARED and (shared or kind not in LOCAL):
            known = "a folder on NFS, Lustre, GPFS, CephFS, BeeGFS or WEKA"
            why = (
                f"which is local: if all nodes run on this machine, add {vouch}; several hosts need {known}"
                if kind in LOCAL
                else f"which is not known to rename files atomically, so two daemons could lead: use {known}, or "
                f"vouch for it with {vouch}"
            )
            raise FolderError(f"the folder {folder} is on {kind or 'an unknown file system'}, {why}")
        with contextlib.suppress(FileExistsError):
            os.mkdir(folder)


def secret(folder: str, *, make: bool, warn: Callable[[str], None] = lambda _: None) -> str:
    """Return the token of this user's jobs. `warn` is called if others may know it. Raises FolderError."""
    if make:
        make_secret(folder)
    path, remedy = secret_path(folder), f"{USE_TOKEN}, or remove this file while no job runs"
    with explained(folder), open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), errors="replace") as file:
        status, found = os.fstat(file.fileno()), file.read(256).strip()
        if not _is_ours(path, status):
            raise FolderError(f"{path} belongs to another user ({status.st_uid}): {remedy}")
        # Kubernetes opens all files to the pod's fsGroup, also while a job runs, so the secret must stay the same.
        is_our_group = status.st_gid in (os.getegid(), *os.getgroups()) or not os.geteuid()
        if status.st_mode & (0o007 if is_our_group else 0o077):
            raise FolderError(f"{path} is open to other users (mode {stat.S_IMODE(status.st_mode):o}): {remedy}")
        if not _close(path, status) and make:
            raise StaysOpen(f"{path} is open to group {status.st_gid}, and chmod does not close it: {USE_TOKEN}")
    if not re.fullmatch(r"[0-9a-f]{32,}", found):
        raise FolderError(f"{path} is damaged; remove it while no job runs")
    if status.st_uid != os.geteuid():
        warn(f"{folder} stores this user's files as user {status.st_uid}; if it maps others to it too, {USE_TOKEN}")
    elif status.st_mode & 0o070:
        warn(f"{path} was open to group {status.st_gid}, and is closed again; if this group has other users, {remedy}")
    return found


def make_secret(folder: str) -> None:
    """Make this user's secret unless there is one. This also checks that the folder can be written and has hard links,
    which object stores lack. Raises FolderError."""
    with explained(folder):
        link_new(folder, secret_path(folder), f"{secrets.token_hex()}\n")


def secret_path(folder: str) -> str:
    return os.path.join(folder, f"{PRIVATE}secret-{os.geteuid()}")


def link_new(folder: str, path: str, text: str) -> None:
    """Make a file appear whole, unless there is one. Raises OSError."""
    new = os.path.join(folder, f"{PRIVATE}new-{secrets.token_hex(8)}")
    try:
        write_file(new, text.encode())
        try:
            os.link(new, path)
        except FileExistsError:
            pass  # also after a lost reply; all use the file that is there
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
                raise
            raise FolderError(f"the folder {folder} has no hard links, as on an object store: use another") from None
        sync_directory(folder)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(new)


def found(tree: str, stays_open: Callable[[str], None] | None = None) -> str:
    """Make the tree unless there is one, and return its id. It appears whole or not at all, so that a baton is never
    made in an existing tree. `stays_open` is called, in place of an error, if other users cannot be kept out. Raises
    FolderError."""
    folder = os.path.dirname(tree)
    with explained(folder):
        if not os.path.isdir(tree):
            new = os.path.join(folder, f"{PRIVATE}new-{secrets.token_hex(8)}")
            try:
                _build(new)
                os.rename(new, tree)
                sync_directory(folder)
            except OSError as error:
                # another process was faster, or the reply to the rename was lost
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOENT):
                    raise
                os.listdir(folder)  # drops a cached "no such file"
            finally:
                shutil.rmtree(new, ignore_errors=True)
    check_owner(tree)
    tree_id = identity(tree)
    try:
        close_tree(tree)
    except StaysOpen as error:
        if stays_open is None:
            raise
        stays_open(str(error))
    return tree_id


def new_format() -> str:
    """Return the content of `format`, with a new id."""
    return f"{MAJOR}.{MINOR} {secrets.token_hex(6)}\n"


def _build(tree: str) -> None:
    for name in ("", *FOLDERS):
        os.mkdir(os.path.join(tree, name), 0o700)
    write_file(os.path.join(tree, "format"), new_format().encode())
    write_file(os.path.join(tree, "head", FIRST_BATON), b"")
    sync_directory(os.path.join(tree, "head"))
    sync_directory(tree)


def identity(tree: str) -> str:
    """Return the id of a tree that this version can use. Raises FolderError."""
    with explained(tree):
        try:
            with open(os.path.join(tree, "format"), errors="replace") as file:
                line = re.match(r"([0-9]+)\.([0-9]+) (\w+)", file.read(256))
        except FileNotFoundError:
            line = None
    if line is None:
        raise FolderError(f"{tree} was not made by rendezvousd: choose another folder or another run id")
    if int(line[1]) != MAJOR:
        raise FolderError(f"{tree} has format {line[1]}.{line[2]}, and this version reads {MAJOR}.x: upgrade it")
    return line[3]


def check_owner(tree: str) -> os.stat_result:
    """Return the status of a tree of this user. Raises FolderError."""
    with explained(tree):
        status = os.lstat(tree)
        # root may have made it through a mount with root_squash
        if (os.geteuid(), status.st_uid) != (0, NOBODY) and not _is_ours(tree, status):
            raise FolderError(f"{tree} belongs to another user ({status.st_uid}): choose another run id or folder")
    if not stat.S_ISDIR(status.st_mode):
        raise FolderError(f"{tree} was not made by rendezvousd: choose another folder or another run id")
    return status


def close_tree(tree: str) -> None:
    """Keep other users out of a tree of this user. Raises FolderError."""
    status = check_owner(tree)
    if not _is_ours(tree, status):  # any process of that user may have made it
        raise StaysOpen(f"{tree} is open to other users (its owner is {status.st_uid})")
    if not _close(tree, status):
        mode = stat.S_IMODE(status.st_mode)
        raise StaysOpen(f"{tree} is open to other users (mode {mode:o}), and chmod does not close it")


def _is_ours(path: str, status: os.stat_result) -> bool:
    """Return whether a file has the owner that a new file of this process gets beside it. File servers map owners: NFS
    for root, and EFS for all users of an access point."""
    if status.st_uid == os.geteuid():
        return True
    probe = os.path.join(os.path.dirname(path), f"{PRIVATE}new-{secrets.token_hex(8)}")
    os.close(os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    try:
        return os.stat(probe).st_uid == status.st_uid
    finally:
        os.unlink(probe)


def _close(path: str, status: os.stat_result) -> bool:
    """Remove the permissions of the group and of others. Return whether they are gone."""
    if not status.st_mode & 0o077:
        return True
    with contextlib.suppress(OSError):
        os.chmod(path, stat.S_IMODE(status.st_mode) & ~0o077)
        return not os.stat(path).st_mode & 0o077
    return False


def check_takeover(tree: str, tree_id: str) -> None:
    """Return if a daemon of this host could take over in this tree. Raises FolderError."""
    if identity(tree) != tree_id:
        raise FolderError(f"{tree} was removed and made again")
    for name in FOLDERS:
        if not os.access(path := os.path.join(tree, name), os.R_OK | os.W_OK | os.X_OK):
            raise FolderError(f"{path} is missing, or this user may not write there")
    with contextlib.suppress(OSError):  # Kubernetes opens them each time that a pod mounts the volume
        close_tree(tree)
        secret(os.path.dirname(tree), make=False)


def write_call(tree: str, call: str) -> None:
    """Leave a call for the leader. Raises OSError."""
    for path in (os.path.join(tree, "calls"), os.path.join(tree, "calls", call)):
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, 0o700)


def take_calls(tree: str) -> list[str]:
    """Remove the calls, and return them. Raises OSError."""
    calls = os.path.join(tree, "calls")
    names = os.listdir(calls) if "calls" in os.listdir(tree) else []  # NFS would cache "no such file"
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(os.path.join(calls, name))
    return names


def hint_age_s(tree: str) -> float:
    """Return how long ago the newest hint was written, if the file server has the right time. Raises FolderError."""
    with explained(tree):
        return time.time() - os.stat(os.path.join(tree, "hint")).st_mtime


def read_hint(tree: str) -> Hint:
    """Return the newest hint. A former leader may still add older ones. Raises FolderError."""
    with explained(tree):
        hints = filter(None, map(parse_hint, os.listdir(os.path.join(tree, "hint"))))
    return max(hints, key=lambda hint: hint.beat, default=Hint())


def write_hint(tree: str, hint: Hint) -> None:
    """Add a hint, and remove the older ones. Raises OSError."""
    hints = os.path.join(tree, "hint")
    with contextlib.suppress(FileExistsError):
        os.mkdir(os.path.join(hints, str(hint)), 0o700)
    for name in os.listdir(hints):
        old = parse_hint(name)
        if old is not None and old.beat <= hint.beat and old != hint:
            with contextlib.suppress(FileNotFoundError):
                os.rmdir(os.path.join(hints, name))


def write_file(path: str, data: bytes) -> None:
    """Write a new file that only this user can read, and wait until its content is durable. Raises OSError."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def sync_directory(path: str) -> None:
    """Wait until the names in a directory are durable. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems change directories synchronously, and lack this call
            raise
    finally:
        os.close(fd)
