"""gevent's locks fail between threads, so the SDK's threads must not take those of the application."""

import pytest

from tests.client.blocking.threads import SETTING, needs_fork, printed

pytestmark = pytest.mark.deep

PATCHED = f"""
from gevent import monkey
monkey.patch_all()
import gevent, logging, warnings
{SETTING}
from ostraka._blocking import logs
from ostraka._blocking.loop.thread import THREAD_NAME, threads
from ostraka._blocking.waiting import new_lock, thread_id
logs.FLUSH_S_MAX = 20
logger = logging.getLogger("ostraka")
client.put("key", "")

def log_on_loop(*messages):
    '''Log on the background thread, and wait for that without running the hub.'''
    loop = threads.accepting[THREAD_NAME]._loop
    logged = new_lock()
    logged.acquire()
    for message in messages:
        loop.call_soon_threadsafe(logger.error, message)
    loop.call_soon_threadsafe(logged.release)
    assert logged.acquire(timeout=20)

def handle_with(emit):
    handler = logging.Handler()
    handler.emit = lambda record: emit(record.msg)
    logger.addHandler(handler)
"""

CONTENDING = """
steps = []
def until(step):
    while step not in steps:
        gevent.idle()

@handle_with
def emit(message):
    steps.append("locked")
    until("contended")
    client.put("log", message)
    print(message, gevent.get_hub().main_hub)

log_on_loop("loop")
until("locked")
gevent.spawn(steps.append, "contended")
logger.error("application")
"""


def test_a_greenlet_can_wait_for_a_handler_that_has_a_record_of_the_loop():
    assert printed(PATCHED + CONTENDING) == ["loop True", "application True"]


BACKLOG = """
@handle_with
def emit(message):
    while threads.alive:
        gevent.idle()
    print(message, flush=True)

logs.RECORDS_MAX = 3
log_on_loop(*"abcd")
warnings.simplefilter("ignore", DeprecationWarning)
child_of(lambda: (client.put("key", ""), log_on_loop("child"), client.close()))
"""


@needs_fork
def test_a_bounded_backlog_is_handled_in_order_before_the_exit_and_not_in_a_child():
    assert printed(PATCHED + BACKLOG) == ["child", "a", "b", "c"]


OBSERVED = """
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from ostraka.prometheus import register
from prometheus_client import generate_latest

class Exporting(SpanProcessor):
    lock = threading.Lock()
    def on_end(self, span):
        with self.lock:
            print(span.name)

provider = TracerProvider()
provider.add_span_processor(Exporting())
trace.set_tracer_provider(provider)
register(client)
handle_with(print)

users = {}
def observe(name):
    original = getattr(gevent.thread.LockType, name)
    def method(lock, *args, **kwargs):
        users.setdefault(lock, set()).add(thread_id())
        return original(lock, *args, **kwargs)
    setattr(gevent.thread.LockType, name, method)
observe("acquire")
observe("__enter__")

with Exporting.lock:
    logger.error("application")
    generate_latest()
locks_of_application = list(users)

log_on_loop("loop")
client.put("key", "")
print("threads:", max(len(users[lock]) for lock in locks_of_application))
"""


def test_logs_spans_and_metrics_share_no_patched_lock_between_threads():
    assert printed(PATCHED + OBSERVED) == ["application", "loop", "put", "threads: 1"]


FENCING = """
from ostraka._util.clock import BootClock
from tests.rigs.transport.real_node import ADDRESS, NodeTransport
logging.disable()
client = Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock()))

def put(key):
    try:
        client.put(key, "")
        print(key, "applied")
    except errors.Fenced:
        print(key, "fenced")

def steps():
    with client.lock("door", raise_on_release_error=False):
        yield
        yield put("in another greenlet")
        yield put("in the main greenlet")

generator = steps()
gevent.spawn(next, generator).get()
client.lock("door").release_by_force()
gevent.spawn(next, generator).get()
next(generator)
gevent.spawn(put, "door/key").get()
gevent.spawn(put, "elsewhere").get()
generator.close()
gevent.spawn(put, "door/key").get()
client.close()
"""


def test_a_block_fences_its_generator_and_its_name_in_every_greenlet():
    assert printed(PATCHED + FENCING) == [
        "in another greenlet fenced",
        "in the main greenlet fenced",
        "door/key fenced",
        "elsewhere applied",
        "door/key applied",
    ]
