"""The former name of rdzv.api.reporting; rdzv.compat.former_names has all others.

This one is a file, because a launcher looks for that before it calls the hook of `--progress=optimizer`.
"""

import sys

from rdzv.api import reporting

sys.modules[__name__] = reporting
