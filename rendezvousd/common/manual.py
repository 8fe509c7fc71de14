"""Where the pages of the manual are on this machine, for messages and help texts."""

from __future__ import annotations

import os

_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def page_path(name: str) -> str:
    """Return the path of a page such as "clusters/tokens-and-tls.md". A wheel has the pages in the package, and a
    checkout has them beside it. If the installation has none, return the page's path in the source distribution."""
    paths = (os.path.join(folder, "docs", name) for folder in (_PACKAGE, os.path.dirname(_PACKAGE)))
    return next(filter(os.path.isfile, paths), f"docs/{name}")
