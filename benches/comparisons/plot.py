"""Draws line charts as SVG."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape

WIDTH, LEFT, RIGHT = 760, 64, 736
# The space for the legend, for each panel's title, and for the horizontal axis.
LEGEND_HEIGHT, TITLE_HEIGHT, AXIS_HEIGHT = 30, 36, 48
# Readers with colour blindness can tell these apart.
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7")

Points = Sequence[tuple[float, float]]


@dataclass(frozen=True)
class Panel:
    title: str
    height: int
    # One line for each name in the legend.
    lines: Sequence[Points]
    is_logarithmic: bool = False


def ticks(most: float, steps_max: int) -> list[float]:
    """Returns round numbers from zero to at least `most`."""
    most = most or 1
    power = 10.0 ** math.floor(math.log10(most / steps_max))
    step = next(power * factor for factor in (1, 2, 5, 10, 20) if power * factor * steps_max >= most)
    return [step * at for at in range(math.ceil(most / step) + 1)]


def text(x: float, y: float, content: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" font-weight="{weight}">{escape(content)}</text>'


def line(points: Points, colour: str, width: int = 1) -> str:
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="{width}" stroke-linejoin="round"/>'


def draw_panel(panel: Panel, top: int, x_scale: float) -> Iterator[str]:
    values = [y for points in panel.lines for _, y in points]
    if panel.is_logarithmic:
        marks = [10.0**power for power in range(math.floor(math.log10(min(values))), math.floor(math.log10(max(values))) + 2)]
    else:
        marks = ticks(max(values), panel.height // 30)

    def y_of(value: float) -> float:
        share = math.log(value / marks[0], marks[-1] / marks[0]) if panel.is_logarithmic else value / marks[-1]
        return top + panel.height * (1 - share)

    yield text(LEFT, top - 10, panel.title, weight="bold")
    for mark in marks:
        yield line([(LEFT, y_of(mark)), (RIGHT, y_of(mark))], "#ddd")
        yield text(LEFT - 8, y_of(mark) + 4, f"{mark:,g}", "end")
    for at, points in reversed(list(enumerate(panel.lines))):
        yield line([(LEFT + x * x_scale, y_of(y)) for x, y in points], COLOURS[at], 2)


def draw(names: Sequence[str], panels: Sequence[Panel], x_title: str, event: tuple[float, str] | None = None) -> str:
    """Draws the panels above one horizontal axis. `event` is the position and label of a vertical line."""
    marks = ticks(max(x for panel in panels for points in panel.lines for x, _ in points), 10)
    x_scale, bottom, parts = (RIGHT - LEFT) / marks[-1], LEGEND_HEIGHT, []
    for at, name in enumerate(names):
        left = LEFT + min(210, (RIGHT - LEFT) // len(names)) * at
        parts += [line([(left, 18), (left + 24, 18)], COLOURS[at], 3), text(left + 32, 22, name)]
    for panel in panels:
        top = bottom + TITLE_HEIGHT
        bottom = top + panel.height
        if event:
            parts.append(line([(LEFT + event[0] * x_scale, y) for y in (top, bottom)], "#666"))
        parts += draw_panel(panel, top, x_scale)
    if event:
        parts.append(text(LEFT + event[0] * x_scale - 14, LEGEND_HEIGHT + TITLE_HEIGHT + 18, event[1], "end"))
    parts += [text(LEFT + mark * x_scale, bottom + 18, f"{mark:g}", "middle") for mark in marks]
    parts.append(text((LEFT + RIGHT) / 2, bottom + 38, x_title, "middle"))
    size = f'width="{WIDTH}" height="{bottom + AXIS_HEIGHT}" viewBox="0 0 {WIDTH} {bottom + AXIS_HEIGHT}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#222">'
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])
