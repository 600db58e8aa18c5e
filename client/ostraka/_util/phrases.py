"""Formats counts, durations and lists of numbers for the messages of the command line and the server."""

from collections.abc import Sequence


def counted(number: int, noun: str) -> str:
    """Format a count with its noun, such as "1 record" or "1,200 records"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def numbers(values: Sequence[int]) -> str:
    """Format ascending numbers compactly, such as "1-3,7"."""
    present = set(values)
    firsts = [value for value in values if value - 1 not in present]
    lasts = [value for value in values if value + 1 not in present]
    runs = zip(firsts, lasts, strict=True)
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


def duration(whole_seconds: int) -> str:
    """Format a duration in the largest unit of which it has at least two."""
    for unit, length in (("d", 86_400), ("h", 3600), ("min", 60)):
        if whole_seconds >= 2 * length:
            return f"{whole_seconds // length} {unit}"
    return f"{whole_seconds} s"


def exact_size(count: int) -> str:
    """Format a number of bytes without rounding, such as "1.5 GiB" or "1,000,000 bytes"."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)):
        unit_bytes = 1 << shift
        is_exact = 4 * count % unit_bytes == 0  # Only whole quarters fit in two decimals.
        if count >= unit_bytes and is_exact:
            number = f"{count / unit_bytes:,.2f}".rstrip("0").rstrip(".")
            return f"{number} {unit}"
    return counted(count, "byte")
