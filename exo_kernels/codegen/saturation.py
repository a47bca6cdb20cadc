"""Records that a key or value was too large for a float16 cache, and so was clamped.

All that the process computes from then on is wrong, so it must read the flag before it lets a result out.
"""

import ctypes

MAX_FLOAT16 = 65504.0
SYMBOL = "exo_has_saturated"
has_saturated = ctypes.c_int32()
"""Set by any thread and never cleared. Kernels know it as `SYMBOL`."""
