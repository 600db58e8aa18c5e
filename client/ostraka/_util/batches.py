"""Divides items into batches of a bounded size."""

from collections.abc import Callable, Iterable, Iterator


def batches_by_size[Item](items: Iterable[Item], size_of: Callable[[Item], int], size_max: int) -> Iterator[list[Item]]:
    """Yield the items in order, in batches of at most `size_max`. A larger item gets a batch of its own."""
    batch: list[Item] = []
    batch_size = 0
    for item in items:
        size = size_of(item)
        if batch and batch_size + size > size_max:
            yield batch
            batch = []
            batch_size = 0
        batch.append(item)
        batch_size += size
    if batch:
        yield batch
