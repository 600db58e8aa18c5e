"""Keeps the module paths of earlier releases importable, which also lets their pickles load.

An old path yields the same module object as the new one. Type checkers find the public old paths in the package
`ostraka-stubs`, which tests/repo/test_aliases.py generates from this table.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "ostraka._admin": "ostraka._client.admin",
    "ostraka._atomic_file": "ostraka._shared.atomic_file",
    "ostraka._atomic_file_posix": "ostraka._shared.atomic_file_posix",
    "ostraka._balancer": "ostraka._routing.policies",
    "ostraka._batcher": "ostraka._calls.batcher",
    "ostraka._check": "ostraka._client.check",
    "ostraka._key_client": "ostraka._client.keys",
    "ostraka._lease_keeper": "ostraka._leases.keepalive",
    "ostraka._sync": "ostraka._blocking",
    "ostraka._sync.blocking": "ostraka._blocking.wrapping",
    "ostraka._sync.loop_thread": "ostraka._blocking.loop_thread",
    "ostraka._sync.waiting": "ostraka._blocking.waiting",
    "ostraka._transactional": "ostraka._client.transactional",
    "ostraka._watch_client": "ostraka._client.watches",
    "ostraka._writer": "ostraka._calls.writer",
    "ostraka.background": "ostraka._shared.background",
    "ostraka.cli.commands.access": "ostraka.cli.commands.security.access",
    "ostraka.cli.commands.backup": "ostraka.cli.commands.operations.backup",
    "ostraka.cli.commands.backup_file": "ostraka.cli.commands.operations.backup_file",
    "ostraka.cli.commands.balance": "ostraka.cli.commands.operations.balance",
    "ostraka.cli.commands.certs": "ostraka.cli.commands.security.certs",
    "ostraka.cli.commands.check": "ostraka.cli.commands.operations.check",
    "ostraka.cli.commands.cluster": "ostraka.cli.commands.operations.cluster",
    "ostraka.cli.commands.etcd": "ostraka.cli.commands.operations.etcd",
    "ostraka.cli.commands.node": "ostraka.cli.commands.operations.node",
    "ostraka.cli.commands.placement": "ostraka.cli.commands.operations.placement",
    "ostraka.cli.commands.recover": "ostraka.cli.commands.operations.recover",
    "ostraka.cli.commands.restore": "ostraka.cli.commands.operations.restore",
    "ostraka.cli.commands.roles": "ostraka.cli.commands.security.roles",
    "ostraka.cli.commands.status": "ostraka.cli.commands.operations.status",
    "ostraka.cli.commands.tokens": "ostraka.cli.commands.security.tokens",
    "ostraka.cli.commands.unfinished_txns": "ostraka.cli.commands.operations.unfinished_txns",
    "ostraka.cli.commands.upgrade": "ostraka.cli.commands.operations.upgrade",
    "ostraka.cli.commands.users": "ostraka.cli.commands.security.users",
    "ostraka.cli.dev.launcher": "ostraka._devcluster.launcher",
    "ostraka.cli.dev.plan": "ostraka._devcluster.plan",
    "ostraka.cli.dev.ports": "ostraka._devcluster.ports",
    "ostraka.cli.extras": "ostraka._shared.extras",
    "ostraka.etcd_prefix": "ostraka._shared.etcd_prefix",
    "ostraka.init_process": "ostraka._shared.init_process",
    "ostraka.recipes.queue_claims": "ostraka.recipes.queue.claims",
    "ostraka.recipes.queue_combiner": "ostraka.recipes.queue.combiner",
    "ostraka.recipes.queue_dispatcher": "ostraka.recipes.queue.dispatcher",
    "ostraka.recipes.queue_head": "ostraka.recipes.queue.head",
    "ostraka.recipes.queue_inspection": "ostraka.recipes.queue.inspection",
    "ostraka.recipes.queue_job": "ostraka.recipes.queue.job",
    "ostraka.recipes.queue_keys": "ostraka.recipes.queue.keys",
    "ostraka.recipes.queue_line": "ostraka.recipes.queue.line",
    "ostraka.recipes.queue_matcher": "ostraka.recipes.queue.matcher",
    "ostraka.recipes.queue_messages": "ostraka.recipes.queue.messages",
    "ostraka.recipes.queue_moves": "ostraka.recipes.queue.moves",
    "ostraka.recipes.queue_producer": "ostraka.recipes.queue.producer",
    "ostraka.recipes.queue_puts": "ostraka.recipes.queue.puts",
    "ostraka.recipes.queue_remote": "ostraka.recipes.queue.remote",
    "ostraka.recipes.queue_time": "ostraka.recipes.queue.cluster_time",
    "ostraka.recipes.worker": "ostraka.recipes.queue.worker",
    "ostraka.recipes.worker_signals": "ostraka.recipes.queue.worker_signals",
    "ostraka.recipes.worker_sources": "ostraka.recipes.queue.worker_sources",
    "ostraka.row_hash": "ostraka._shared.row_hash",
    "ostraka.sync_access": "ostraka._blocking.access",
    "ostraka.sync_locks": "ostraka._blocking.locks",
    "ostraka.sync_queue": "ostraka._blocking.queue",
    "ostraka.sync_recipes": "ostraka._blocking.recipes",
    "ostraka.sync_transactions": "ostraka._blocking.transactions",
    "ostraka.sync_watches": "ostraka._blocking.watches",
    "ostraka.tokens": "ostraka._shared.tokens",
}
"""The current path of each module that has moved since a release."""


class AliasImporter:
    """Finds and loads the modules in `MOVED`, as an entry of `sys.meta_path`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]  # It need not be a Loader.

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a placeholder, so that it does not overwrite the attributes of the real module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder. An import returns whatever `sys.modules` holds afterwards."""
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
