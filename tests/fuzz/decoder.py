"""The description of a fuzz target: its entry point, its documented errors, and the sources of its cases."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from google.protobuf.message import Message

from tests.fuzz.mutation import mutate
from tests.fuzz.shapes import fill

RAW_BYTES_MAX = 1 << 12


@dataclass(frozen=True, slots=True)
class Decoder:
    """A fuzz target.

    1. `decode` returns or raises one of `errors`. It also checks that the decoded result is valid.
    2. A case leaves no state behind that affects a later case.
    """

    name: str
    sites: tuple[str, ...]
    """The product's functions that read the bytes, as `module:qualified name` without the server's package name."""
    decode: Callable[[bytes], object]
    samples: Sequence[bytes]
    """Valid inputs to mutate."""
    errors: tuple[type[Exception], ...] = ()
    shape: type[Message] | None = None
    """The protobuf type of the input, if it has one. Random messages of this type are generated too."""
    share: int = 10
    """The relative weight of this decoder's cases. Slow decoders have a small weight."""

    def case(self, random: Random) -> bytes:
        """Generate the input of one case."""
        choice = random.random()
        if self.shape is not None and choice < 0.4:
            data = fill(self.shape(), random).SerializeToString()
            return data if choice < 0.3 else mutate(data, self.samples, random)
        if choice < 0.9:
            return mutate(random.choice(self.samples), self.samples, random)
        return random.randbytes(random.randrange(1 << random.randrange(RAW_BYTES_MAX.bit_length())))
