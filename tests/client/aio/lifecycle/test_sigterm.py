"""A registration deletes its key on SIGTERM before the signal's previous handler runs, also during an outage."""

import signal
import threading

import pytest

from ostraka import errors
from ostraka._aio import sigterm as worker_signals
from ostraka._aio.sigterm import Cleanup, before_sigterm, on_sigterm
from tests.client.aio.lifecycle.stage import TIMEOUT_S
from tests.client.aio.watches.watching import HANG_S
from tests.client.blocking.threads import needs_fork, printed


@pytest.fixture(autouse=True)
def original_handler():
    original = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, original)


@pytest.fixture
def received(stage, monkeypatch):
    """For each signal that has reached the previous handler, the time and the registered values."""
    monkeypatch.setattr(worker_signals, "BootClock", lambda: stage)
    monkeypatch.setattr(worker_signals._Handler, "_signal_again", lambda *_: None)  # It uses the real time.
    received = []
    signal.signal(signal.SIGTERM, lambda *_: received.append((stage.now(), list(map(stage.cluster.get, "ab")))))
    return received


def register(stage, key: str, **options):
    registration = stage.call(stage.client.register, key, "address", ttl=60)
    stage.call(registration.close_on_sigterm, **options)
    return registration


def terminate(stage) -> float:
    began = stage.now()
    stage.call(signal.raise_signal, signal.SIGTERM)
    stage.pass_time(5 * TIMEOUT_S)
    return began


def test_the_keys_are_deleted_before_the_previous_handler_runs_once(stage, received):
    registrations = [register(stage, key) for key in "ab"]
    terminate(stage)
    assert ([values for _, values in received], any(registrations)) == ([[None, None]], False)

    terminate(stage)
    assert len(received) == 2


def test_an_outage_delays_the_previous_handler_by_one_timeout_at_most(stage, received, caplog):
    for key in "ab":
        register(stage, key, timeout=TIMEOUT_S / 2)
    stage.do(stage.cluster.disconnect)
    began = terminate(stage)
    assert received == [(pytest.approx(began + TIMEOUT_S / 2), ["address", "address"])]
    stage.close_client()
    assert caplog.text.count("will expire") == 2


@pytest.mark.parametrize("closes", ["registration", "client"])
def test_a_closed_registration_does_not_delay_the_signal(stage, received, closes):
    registration = register(stage, "a")
    stage.close_client() if closes == "client" else stage.call(registration.close)
    signal.raise_signal(signal.SIGTERM)
    assert len(received) == 1
    with pytest.raises((RuntimeError, errors.ClientClosed), match="close"):
        stage.call(registration.close_on_sigterm)


def test_a_worker_shares_the_handler_and_its_end_does_not_remove_it(stage, received):
    with on_sigterm(lambda: None):
        handler = signal.getsignal(signal.SIGTERM)
        register(stage, "a")
    assert signal.getsignal(signal.SIGTERM) is handler
    terminate(stage)
    assert [values for _, values in received] == [[None, None]]


def test_a_signal_that_cannot_be_handled_causes_a_warning(stage, caplog):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    register(stage, "a")
    assert (signal.getsignal(signal.SIGTERM), caplog.text.count("will not be closed")) == (signal.SIG_IGN, 1)


def test_a_blocked_event_loop_does_not_keep_the_signal_from_the_previous_handler(monkeypatch):
    monkeypatch.setattr(worker_signals, "GRACE_S", 0)
    received = threading.Semaphore(0)
    signal.signal(signal.SIGTERM, lambda *_: received.release())
    unfinished = []
    before_sigterm(Cleanup(lambda _, on_done: unfinished.append(on_done), timeout_s=0.01))
    signal.raise_signal(signal.SIGTERM)
    assert any(received.acquire(timeout=0.01) for _ in range(int(100 * HANG_S)))

    unfinished[0]()
    assert not received.acquire(blocking=False)


@needs_fork
@pytest.mark.deep
@pytest.mark.parametrize(("has_worker", "status"), [(False, -signal.SIGTERM), (True, 0)])
def test_without_a_previous_handler_the_signal_ends_the_process_unless_it_stops_a_worker(has_worker, status):
    program = f"""
import contextlib, os, signal
from ostraka._aio.sigterm import Cleanup, before_sigterm, on_sigterm
if not (child := os.fork()):
    unfinished = []
    before_sigterm(Cleanup(lambda _, on_done: unfinished.append(on_done), timeout_s=1000))
    with on_sigterm(lambda: None) if {has_worker} else contextlib.nullcontext():
        signal.raise_signal(signal.SIGTERM)
    print("held", flush=True)
    unfinished[0]()
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""
    assert printed(program) == ["held", str(int(status))]
