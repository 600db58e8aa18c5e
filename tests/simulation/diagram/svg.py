"""Helpers that build SVG elements. The output is well-formed XML for any input text."""

import re
from math import hypot
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

NOT_XML = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")


def document(style: str, title: str) -> Element:
    """Return the root element, with `style` as its CSS."""
    root = Element("svg", xmlns="http://www.w3.org/2000/svg")
    text_of(SubElement(root, "title"), title)
    text_of(SubElement(root, "style"), style)
    return root


def resize(root: Element, paper: Element, width: float, height: float) -> None:
    """Set the size of the document and of its background rectangle."""
    for element in (root, paper):
        element.set("width", number(width))
        element.set("height", number(height))
    root.set("viewBox", f"0 0 {number(width)} {number(height)}")


def add(parent: Element, tag: str, kind: str = "", **attributes: float | str) -> Element:
    """Add a child with the CSS class `kind` to `parent`."""
    element = SubElement(parent, tag, {"class": kind} if kind else {})
    for name, value in attributes.items():
        element.set(name.replace("_", "-"), value if isinstance(value, str) else number(value))
    return element


def write(parent: Element, x: float, y: float, text: str, kind: str = "", **attributes: float | str) -> Element:
    """Add text whose baseline is at `y`."""
    return text_of(add(parent, "text", kind, x=x, y=y, **attributes), text)


def explain(element: Element, text: str) -> None:
    """Add a tooltip to the element."""
    text_of(add(element, "title"), text)


def text_of(element: Element, text: str) -> Element:
    """Set the element's text, replacing characters that XML does not allow."""
    element.text = NOT_XML.sub("\ufffd", text)
    return element


def number(value: float) -> str:
    """Format a coordinate with a precision of 0.1 pixels."""
    return f"{value:.1f}".removesuffix(".0")


def serialize(root: Element) -> str:
    """Return the document as text."""
    return ElementTree.tostring(root, encoding="unicode") + "\n"


def line(x1: float, y1: float, x2: float, y2: float) -> str:
    """Return the path data of a line."""
    return f"M{number(x1)} {number(y1)} L{number(x2)} {number(y2)}"


def cross(x: float, y: float, size: float) -> str:
    """Return the path data of an X-shaped mark."""
    return (
        f"M{number(x - size)} {number(y - size)} l{2 * size} {2 * size} "
        f"M{number(x - size)} {number(y + size)} l{2 * size} {-2 * size}"
    )


def arrow_head(x1: float, y1: float, x2: float, y2: float) -> str:
    """Return the path data of the head of an arrow from (x1, y1) to (x2, y2)."""
    length = hypot(x2 - x1, y2 - y1) or 1.0
    dx, dy = 7 * (x2 - x1) / length, 7 * (y2 - y1) / length
    wings = ((x2 - dx - dy / 2, y2 - dy + dx / 2), (x2 - dx + dy / 2, y2 - dy - dx / 2))
    (ax, ay), (bx, by) = wings
    return f"M{number(ax)} {number(ay)} L{number(x2)} {number(y2)} L{number(bx)} {number(by)}"
