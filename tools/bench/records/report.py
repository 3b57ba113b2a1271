"""Rows with their goals, as text and as a plot. In every row, less is better."""

import math
from html import escape

# The plot's axis: ratios from 2 ** -OCTAVES to 2 ** OCTAVES.
OCTAVES = 4
WIDTH, AXIS_LEFT, AXIS_WIDTH, LINE = 820, 400, 400, 18


def row(name, unit, ours, peer=None, ratio_max=None, most=None):
    """`ratio_max` limits `ours / peer`, and `most` limits `ours`."""
    ratio, reach, met = ours / peer if peer else None, "", None
    if most is not None:
        reach, met = f"<= {most} {unit}", ours <= most
    elif ratio_max is not None and ratio is not None:
        reach, met = f"<= {ratio_max} times", ratio <= ratio_max
    figures = {"ours": ours, "peer": peer, "ratio": ratio, "ratio_max": ratio_max}
    return {"name": name, "unit": unit, **figures, "reach": reach, "met": met}


def figure(value, unit):
    return "" if value is None else f"{value:,.0f} {unit}" if value >= 100 else f"{value:.3g} {unit}"


def table(part):
    """Markdown, with aligned columns."""
    lines = [["", "ours", part["peer"], "ratio", "reach", ""]]
    for row in part["rows"]:
        ratio = "" if row["ratio"] is None else f"{row['ratio']:.2f}"
        figures = [figure(row[side], row["unit"]) for side in ("ours", "peer")]
        lines.append([row["name"], *figures, ratio, row["reach"], {True: "met", False: "MISSED", None: ""}[row["met"]]])
    widths = [max(map(len, column)) for column in zip(*lines)]
    lines.insert(1, ["-" * width for width in widths])
    return f"\n{part['title']}\n\n" + "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def plot(parts, caption):
    """An SVG with a bar for each ratio that has a goal. Bars begin at 1, on a logarithmic axis."""

    def x(ratio):
        octaves = max(-OCTAVES, min(OCTAVES, math.log2(ratio)))
        return round(AXIS_LEFT + AXIS_WIDTH * (octaves + OCTAVES) / (2 * OCTAVES))

    def label(left, y, words, style=""):
        return f'<text x="{left}" y="{y}"{style}>{escape(words)}</text>'

    shapes, y = [], LINE
    for part in parts:
        rows = [row for row in part["rows"] if row["ratio"] and row["ratio_max"]]
        if rows:
            y += LINE * 3 // 2
            shapes.append(label(10, y, f"Cinnabar over {part['peer']}", ' font-weight="bold"'))
        for row in rows:
            y += LINE
            left, right = sorted((x(1), x(row["ratio"])))
            colour = "#3b7fb6" if row["met"] else "#d9622b"
            shapes.append(f'<path d="M{left} {y - 4}H{right + 1}" stroke="{colour}" stroke-width="12"/>')
            shapes.append(f'<path d="M{x(row["ratio_max"])} {y - 12}v16" stroke="#000" stroke-width="2"/>')
            shapes.append(label(10, y, row["name"]))
            shapes.append(label(AXIS_LEFT - 12, y, f"{row['ratio']:.2f}", ' text-anchor="end"'))
    axis = []
    for octave in range(-OCTAVES, OCTAVES + 1):
        axis.append(f'<path d="M{x(2**octave)} {LINE + 6}V{y + 8}" stroke="#ddd"/>')
        words = f"1/{2**-octave}" if octave < 0 else str(2**octave)
        axis.append(label(x(2**octave), LINE, words, ' text-anchor="middle"'))
    notes = ["Less is better. A black mark is the goal; an orange bar misses it.", caption]
    shapes += [label(10, y + LINE * n, note, ' fill="#555"') for n, note in enumerate(notes, 2)]
    size = f'width="{WIDTH}" height="{y + 4 * LINE}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">'
    return "\n".join([head, f'<rect {size} fill="#fff"/>', *axis, *shapes, "</svg>\n"])
