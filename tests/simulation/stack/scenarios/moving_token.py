"""A token moves between two shards, and is always in the other one when a transaction function looks for it.

Random plans almost never time four transactions around the reads and the validation of one function.
"""

from ostraka.txn import Delete, Put
from tests.simulation.stack.helpers.transactions import two_shards_led_by
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.violation import Violation

DELAY_S = 0.3
"""The delay of the function's last request to the second shard."""


def evade_a_function(seed: int) -> None:
    """Raise `Violation` if the function returns that neither key has the token."""

    async def scenario(cluster: Cluster) -> None:
        mover = await two_shards_led_by(cluster, *cluster.nodes[:2])
        await mover.put("z", "token")
        seeker = cluster.client()
        await seeker.put_many({"b": "", "y": ""})  # This makes the leaders known.
        moves = []

        async def move(source: str, target: str, after_s: float = 0.0) -> None:
            await cluster.sleep(after_s)
            await mover.txn(then=[Delete(source), Put(target, "token")])

        async def seek(tx):
            if moves:
                return await tx.get_many(["a", "z"])

            first = await tx.get("a")
            await move("z", "a")
            second = await tx.get("z")
            await move("a", "z")

            cluster.wires.lines.clog([(seeker.number, cluster.nodes[1].number)], cluster.now + DELAY_S)
            moves.append(mover.process.start(move("z", "a", DELAY_S / 2)))
            return first, second

        if not any(await seeker.transact(seek)):
            raise Violation("C2", "a function has found the token in neither shard")

    run(scenario, seed=seed)
