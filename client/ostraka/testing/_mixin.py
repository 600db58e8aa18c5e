"""The test kit for `unittest` and Django's test runner."""

import functools
import sys
import unittest
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, ClassVar

from ostraka._blocking.client import Client
from ostraka._util.public import public
from ostraka.testing._cluster import Cluster
from ostraka.testing._pool import process_pool

__all__ = ["ClusterMixin"]


@public("ostraka.testing")
class ClusterMixin(unittest.TestCase):
    """Gives each test of a `unittest` or Django test case a clean cluster.

    List it before the other base classes. Your own `setUp` and `setUpClass` run after the cluster is prepared, even if
    they do not call `super()`. Once the runner has loaded such a test, the environment and the application's clients
    use a test cluster for the whole run.

    Attributes:
        ostraka_options: The arguments of `Cluster`. Override it in your class.
        ostraka_cluster: A healthy cluster that has only the data which `setUpClass` has written.
        ostraka_client: A client of that cluster. It is closed after the test.

    Example:
        class OrderTests(ClusterMixin, django.test.TestCase):
            def test_an_order_is_stored(self):
                self.client.post("/orders/17")
                assert self.ostraka_client.get("orders/17")
    """

    ostraka_options: ClassVar[Mapping[str, Any]] = {}
    ostraka_cluster: Cluster
    ostraka_client: Client

    _ostraka_loan: tuple[Mapping[str, Any], ExitStack] | None = None
    """The options of the running test's cluster, and the stack that returns it to the pool."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        # Neither unittest nor Django requires these methods to call `super()`.
        cls.setUp = _with_first_step(cls, "setUp", _begin_test)  # type: ignore[method-assign]
        for name, step in (("setUpClass", _begin_class), ("tearDownClass", _end_class)):
            setattr(cls, name, classmethod(_with_first_step(cls, name, step)))

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # A runner creates all test objects before it runs any, so this also protects the tests of other classes.
        # With pytest, the plugin does that.
        if "ostraka.testing.plugin" not in sys.modules:
            process_pool(self.ostraka_options).share()

    @classmethod
    def setUpClass(cls) -> None:
        """Prepare the cluster for the data that the tests of this class share."""
        _begin_class(cls)
        super().setUpClass()

    @classmethod
    def tearDownClass(cls) -> None:
        """Undo the faults of the last test, so that the class's cleanups find a healthy cluster."""
        _end_class(cls)
        super().tearDownClass()

    def setUp(self) -> None:
        """Reset the cluster, and set `ostraka_cluster` and `ostraka_client`."""
        _begin_test(self)
        super().setUp()


_running_classes: set[type] = set()


def _with_first_step(owner: Any, name: str, step: Callable[[Any], None]) -> Any:
    """Return a method that calls `step`, and then the method `name` that the class `owner` defines or inherits."""
    own = vars(owner).get(name)

    @functools.wraps(getattr(owner, name))
    def method(subject: Any, *args: Any, **kwargs: Any) -> Any:
        step(subject)

        # `subject` is the class for a class method, and otherwise the test.
        if own is None:
            return getattr(super(owner, subject), name)(*args, **kwargs)
        bound = own.__get__(None, subject) if isinstance(subject, type) else own.__get__(subject)
        return bound(*args, **kwargs)

    return method


def _begin_class(cls: type[ClusterMixin]) -> None:
    """Begin the scope of a class once, although each `setUpClass` in a chain of `super()` calls leads here."""
    if cls not in _running_classes:
        pool = process_pool(cls.ostraka_options)
        pool.begin_class(cls)
        _running_classes.add(cls)
        cls.addClassCleanup(_running_classes.discard, cls)
        cls.addClassCleanup(pool.end_scope, cls)


def _end_class(cls: type[ClusterMixin]) -> None:
    process_pool(cls.ostraka_options).prepare_teardown()


def _begin_test(test: ClusterMixin) -> None:
    """Give a test its cluster. A further call has an effect only if `setUp` has changed the options meanwhile."""
    options = dict(test.ostraka_options)
    if test._ostraka_loan is not None:
        earlier, stack = test._ostraka_loan
        if options == earlier:
            return
        stack.close()

    stack = test.enterContext(ExitStack())
    test.ostraka_cluster = stack.enter_context(process_pool(options).lend(options))
    test.ostraka_client = test.ostraka_cluster.client()
    test._ostraka_loan = (options, stack)
    stack.callback(setattr, test, "_ostraka_loan", None)
