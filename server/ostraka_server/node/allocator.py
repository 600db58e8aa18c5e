"""Makes the C library reuse the memory of large messages, instead of returning it to the kernel after each one."""

import os
import sys
from contextlib import suppress

HEAP_ALLOCATION_BYTES_MAX = 16 << 20
"""A larger allocation gets its own mapping, which is returned as soon as it is freed."""

KEPT_BYTES_MAX = 32 << 20
"""The free memory that may remain at the end of a heap."""

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_VARIABLES = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_")


def tune_allocator() -> None:
    """Set the thresholds of glibc's allocator, unless the operator has set them. See mallopt(3).

    By default, glibc keeps only twice the size of the largest allocation that was freed. Several copies of a message
    exceed that, so each message causes new page faults, which cost more than the copying.
    """
    is_configured = any(name in os.environ for name in _VARIABLES) or "malloc" in os.environ.get("GLIBC_TUNABLES", "")
    if sys.platform != "linux" or is_configured:
        return

    with suppress(ImportError, OSError, AttributeError):  # Python may lack ctypes, and the C library may lack mallopt.
        import ctypes

        mallopt = ctypes.CDLL(None).mallopt
        if mallopt(_M_MMAP_THRESHOLD, HEAP_ALLOCATION_BYTES_MAX):
            mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES_MAX)
