"""The view of a client through which its transactions, queues and recipes read and write."""

from collections.abc import Awaitable, Callable
from typing import Any

from ostraka._aio.methods.keys import KeyMethods
from ostraka._aio.methods.watches import WatchMethods
from ostraka._core.calls.tracing import operations_of
from ostraka._core.state.core import Core
from ostraka._protocol.codec import FenceOption, Fences
from ostraka._protocol.values import TxnResult


def _timed[Method: Callable[..., Awaitable[Any]]](method: Method) -> Callable[..., Any]:
    """Return a `traced` method that the client's meter records, as it does on the client itself."""
    operation = operations_of(KeyMethods)[method.__name__]

    async def call(self: OwnCalls, *args: Any, **kwargs: Any) -> Any:
        with self._core.meter.timing(operation):
            return await method(self, *args, **kwargs)

    return call


_txn = _timed(KeyMethods.txn)


class OwnCalls(KeyMethods, WatchMethods):
    """Makes the SDK's own calls with a client's connections.

    The rules of locks' blocks and of transactions apply to the client itself, and not to this view. Its calls
    therefore inherit no fence, and are allowed in a transaction, in whichever context they run.
    """

    get = _timed(KeyMethods.get)
    get_many = _timed(KeyMethods.get_many)
    put = _timed(KeyMethods.put)
    increment = _timed(KeyMethods.increment)
    _page = _timed(KeyMethods._page)

    def __init__(self, client: KeyMethods, fence: Fences) -> None:
        """Create a view. `fence` applies to each of its transactions that has none."""
        self._client = client
        self._fence = fence

    async def txn(self, *args: Any, fence: FenceOption = None, **options: Any) -> TxnResult:
        result: TxnResult = await _txn(self, *args, fence=self._fence if fence is None else fence, **options)
        return result

    @property
    def _core(self) -> Core:
        return self._client._core
