"""The features of the SDK, written once for asyncio. `ostraka.aio` exports them, and `_blocking` wraps them."""
