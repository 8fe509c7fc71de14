"""The kernel's tables, as the daemon reads them too."""

from rendezvousd.common.netlink import attributes, dump

__all__ = ["attributes", "dump"]
