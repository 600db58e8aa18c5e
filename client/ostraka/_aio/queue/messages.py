"""Converts between the objects of a work queue and the messages of `ostraka.v1.Queue`, for clients and for nodes."""

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from ostraka._aio.queue.claims import Claim, Claimant
from ostraka._aio.queue.moves import Policy
from ostraka._core.leases.held import HeldLease
from ostraka._protocol.codec import ms_of
from ostraka._protocol.queue_keys import CLAIM, NEW_JOB_VERSION, Keys
from ostraka._protocol.values import KeyValue
from ostraka.v1.queue_pb2 import JobReceipt, RetryPolicy

_UINT64_MAX: Final = 2**64 - 1


def retry_of(policy: Policy) -> RetryPolicy:
    """Return the message of a policy."""
    shortest_ms, longest_ms = map(ms_of, policy.backoff) if policy.backoff else (0, 0)
    limit = min(policy.max_deliveries or 0, _UINT64_MAX)
    return RetryPolicy(backoff_min_ms=shortest_ms, backoff_max_ms=longest_ms, max_deliveries=limit)


def policy_of(retry: RetryPolicy) -> Policy:
    """Return the policy in a message. Raises ValueError."""
    backoff = retry.backoff_min_ms / 1000, retry.backoff_max_ms / 1000
    return Policy.checked(backoff if any(backoff) else None, retry.max_deliveries or None)


def receipt_of(claim: Claim) -> bytes:
    """Return the receipt with which any node can renew or end a claim."""
    mover = claim.claimant.mover
    receipt = JobReceipt(
        queue=mover.keys.raw_name,
        key=claim.job.key,
        version=claim.job.version,
        owner=claim.owner,
        lease=claim.held.id,
        retry=retry_of(mover.policy),
    )
    return receipt.SerializeToString()


def parse_receipt(data: bytes) -> tuple[JobReceipt, Keys]:
    """Return a receipt and the keys of its queue. Raises ValueError unless it names a job of that queue."""
    with suppress(DecodeError, ValueError):
        receipt = JobReceipt.FromString(data)
        keys = Keys(receipt.queue)
        key = receipt.key
        policy_of(receipt.retry)  # This validates the policy.
        is_job = key.startswith(keys.jobs) and keys.ready(keys.entry(key)) == key
        was_claimed = receipt.version > NEW_JOB_VERSION
        if is_job and was_claimed and receipt.owner and receipt.lease:
            return receipt, keys

    # The receipt could not be parsed, or has failed the check above.
    raise ValueError("the receipt is not valid: pass the one that Take has returned with the job")


def claim_of(receipt: JobReceipt, claimant: Claimant, value: bytes) -> Claim:
    """Return the claim that a receipt describes, on a job with this value. Its validity is not known yet."""
    job = KeyValue(receipt.key, value, create_revision=0, mod_revision=0, version=receipt.version)
    return Claim(claimant, job, receipt.owner, HeldLease(receipt.lease, receipt.key + CLAIM, claimant.ttl))
