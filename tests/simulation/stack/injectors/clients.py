"""F35, F36, F38: clients that crash or misbehave."""

from collections.abc import Mapping
from random import Random

from ostraka._transport import TransportError
from tests.simulation.faults import Fault
from tests.simulation.nemesis import Injector
from tests.simulation.stack.injectors.context import Scene, lasting
from tests.simulation.stack.simulator.cluster import SimulatedClient
from tests.simulation.stack.workloads.key_value import Load


class ClientInjectors:
    """The injectors of client faults, listed in `by_fault`."""

    def __init__(self, scene: Scene, load: Load) -> None:
        self._scene = scene
        self._load = load
        self.by_fault: Mapping[Fault, Injector] = {
            Fault.CLIENT_CRASH: self._crash,
            Fault.OVERLOAD: self._overload,
            Fault.SLOW_READER: self._stop_reading,
        }

    def calm(self) -> None:
        """Make all clients read their responses again."""
        for client in self._alive():
            client.wire.read(is_reading=True)

    def _alive(self) -> list[SimulatedClient]:
        return [client for client in self._scene.cluster.clients if client.process.alive]

    def _crash(self, random: Random) -> None:
        """Kill a client process with its calls in flight, and start another one."""
        client = random.choice(self._alive())
        self._scene.fired(Fault.CLIENT_CRASH)
        client.process.kill()
        self._scene.cluster.wires.break_connections(client.process)
        self._load.add_client(random)

    def _overload(self, random: Random) -> None:
        """Overload the cluster with a burst of concurrent calls, all of which keep retrying."""
        self._scene.fired(Fault.OVERLOAD)
        self._load.burst(random.choice(self._alive()), random.choice((50, 200)), random)

    def _stop_reading(self, random: Random) -> None:
        """Make a client send many requests and not read the responses for a while."""
        client = random.choice(self._alive())
        self._scene.fired(Fault.SLOW_READER)
        client.wire.read(is_reading=False)
        self._load.burst(client, random.choice((10, 100)), random)
        self._scene.timeline.after(lasting(random), lambda: client.wire.read(is_reading=True))

    def send_junk(self, random: Random) -> None:
        """Send an invalid frame on a new stream."""
        client = random.choice(self._alive())
        client.process.start(self._send_junk(client, random))

    async def _send_junk(self, client: SimulatedClient, random: Random) -> None:
        address = random.choice(self._scene.hosts).address
        try:
            stream = await client.wire.open(address)
            await stream.send(random.randbytes(random.randint(1, 64)))
            await stream.receive()
        except TransportError:
            self._scene.fired(Fault.MALFORMED)
