"""Each Python under `rdzvrun --wrap` imports this at its start. Even Python 2 must be able to run it."""

import os
import sys

if __name__ == "sitecustomize":
    _folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [_entry for _entry in sys.path if os.path.abspath(_entry) != _folder]
    if sys.hexversion >= 0x03070000 and "_rdzv_wrapped" not in sys.modules:
        sys.modules["_rdzv_wrapped"] = type(sys)("_rdzv_wrapped")
        sys.modules["_rdzv_wrapped"].__path__ = [os.path.dirname(_folder)]
        __import__("_rdzv_wrapped.finder").finder.install()

    # This file hides the site's own one.
    _this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as _error:
        if getattr(_error, "name", __name__) != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, _this)
