"""Draws the response times of fleet.py as SVG: for each row and arm, a line from the median to the p99."""

import math

from fleet_host import Figures

WIDTH, LEFT, RIGHT, TOP = 720, 190, 600, 58
LINE_HEIGHT, GAP = 18, 12
# The axis is logarithmic, from 1 ms to that at least.
LEAST_POWER = 3
MESH, OTHER, TEXT, GRID = "#c2410c", "#57606a", "#1f2328", "#d8dee4"
# By the name of the arm.
LABELS = {"mesh": "Embermesh", "on-eager": "always on"}


def draw(rows: dict[str, dict[str, Figures]]) -> str:
    """Takes the figures by the row's title and the arm's name."""
    slowest_ms = max(figures["p99 ms"] for arms in rows.values() for figures in arms.values())
    powers = max(LEAST_POWER, math.ceil(math.log10(slowest_ms)))

    def x_of(ms: float) -> float:
        return LEFT + (RIGHT - LEFT) * math.log10(max(ms, 1)) / powers

    shapes, y = [], TOP
    for title, arms in rows.items():
        shapes.append(text(12, y + (len(arms) - 1) * LINE_HEIGHT / 2, title, TEXT))
        for arm, figures in arms.items():
            median, p99 = figures["p50 ms"], figures["p99 ms"]
            color, left, right = MESH if arm.startswith(("mesh", "secured")) else OTHER, x_of(median), x_of(p99)
            failed = f", {figures['failed']:,.0f} failed" if figures["failed"] else ""
            shapes += [
                f'<path d="M{left:.0f} {y}H{right:.0f}" stroke="{color}" stroke-width="8" stroke-linecap="round"/>',
                text(left - 9, y, f"{median:,.0f}", color, "end"),
                text(right + 9, y, f"{p99:,.0f} ms{failed}: {LABELS.get(arm, arm)}", color),
            ]
            y += LINE_HEIGHT
        y += GAP
    grid = [
        f'<path d="M{x_of(10**power):.0f} {TOP - GAP}V{y - GAP - 6}" stroke="{GRID}"/>'
        + text(x_of(10**power), y - 8, f"{10**power:,} ms", OTHER, "middle")
        for power in range(powers + 1)
    ]
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 8}" width="{WIDTH}"',
        'font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        text(12, 20, "Response times of real servers, from the median to the p99. Further left is quicker.", TEXT),
        *grid,
        *shapes,
        "</svg>\n",
    ]
    return "\n".join(lines)


def text(x: float, y: float, words: str, color: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}" fill="{color}" text-anchor="{anchor}">{words}</text>'
