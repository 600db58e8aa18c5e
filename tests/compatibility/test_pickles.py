"""Pickles that the SDK of a release has made still load, and the private paths that it documented still import."""

import importlib
import inspect
import pickle
import subprocess
import sys

import pytest

import ostraka
from tests.upgrade import releases


def samples():
    """Return one instance of each public value and exception of the imported SDK. The release runs this source too."""
    import ostraka
    from ostraka import txn
    from ostraka.balancing import EndpointState
    from ostraka.v1.common_pb2 import ErrorDetail

    kv = ostraka.KeyValue(b"key", b"value", 2, 3, 4)
    put, rows = ostraka.PutResult(5, kv), ostraka.RangeResult((kv,), False, 1)
    found = [kv, put, rows, ostraka.DeleteResult(6, 1, (kv,)), ostraka.Read(kv, 7, 6, 0.5)]
    found += [ostraka.TxnResult(8, True, (put,), (txn.Put("key", "value"),)), txn.Get("key"), txn.Delete(prefix="k")]
    found += [txn.Txn([txn.value("key") == "value"], then=[txn.Range("a", "b")], otherwise=[txn.Count(prefix="k")])]
    found += [ostraka.Position.at(9, b"a", b"z"), EndpointState("a:1", "n1", "", "serving", "", 1, 0, 1, 0, 0, 0)]
    if hasattr(ostraka, "Event"):  # Since 0.3.
        found += [txn.Increment("key"), txn.Expire("key", 5), txn.Put("key", "value", ttl=5)]
    if hasattr(ostraka, "JobInfo"):  # Since 0.4.
        found += [
            ostraka.JobInfo(1, "failed", b"value", 2, 2, None, None, "error"),
            ostraka.QueueStats(1, 2, 3, 4, 0.5),
        ]
    kinds = [ostraka.OstrakaError]
    for kind in kinds:
        kinds += kind.__subclasses__()
    found += [kind("the cause", detail=ErrorDetail(retry_after_ms=250)) for kind in kinds[1:]]
    return {type(each).__name__: each for each in reversed(found)}  # A private subclass has its base's name.


@pytest.mark.deep
@pytest.mark.parametrize("level", releases.since(9))
def test_values_and_errors_that_a_release_has_pickled_equal_those_of_today(level):
    wheel = releases.wheel(level)
    program = f"import pickle, sys\nsys.path.insert(0, sys.argv[1])\n{inspect.getsource(samples)}"
    program += "import ostraka\nsys.stdout.buffer.write(pickle.dumps((ostraka.__file__, samples())))"
    made = subprocess.run([sys.executable, "-c", program, wheel], stdout=subprocess.PIPE, check=True)
    origin, loaded = pickle.loads(made.stdout)  # noqa: S301
    assert origin.startswith(str(wheel)) and {"KeyValue", "OutcomeUnknown"} < loaded.keys()
    today = samples()
    for name, old in loaded.items():
        assert type(old) is type(today[name]) and str(old) == str(today[name])
        if isinstance(old, ostraka.OstrakaError):
            assert old.detail.retry_after_ms == 250


@pytest.mark.parametrize(
    "path",
    [
        "ostraka._balancer.policy",
        "ostraka._batcher.CALLS_MAX",
        "ostraka._batcher.CALL_BYTES_MAX",
        "ostraka._lease_keeper.RENEWED_TOGETHER_MAX",
        "ostraka._lease_keeper.STALE_MAX",
        "ostraka._writer.SPAN_MAX",
    ],
)
def test_private_names_in_the_documents_of_a_release_can_still_be_imported(path):
    module, _, name = path.rpartition(".")
    assert hasattr(importlib.import_module(module), name)
