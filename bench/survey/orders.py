"""The typed values of the rows."""

from dataclasses import dataclass

from pydantic import TypeAdapter


@dataclass
class Line:
    item: str
    count: int
    price: float


@dataclass
class Order:
    customer: str
    lines: list[Line]


CODEC = TypeAdapter(Order)


def order(lines: int = 3) -> Order:
    return Order("ada", [Line(f"item {number}", number, 2.5) for number in range(lines)])
