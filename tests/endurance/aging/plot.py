"""Draws the measurements of the aging test as an SVG image, with one panel for each."""
COLUMNS, WIDTH, HEIGHT = 3, 300, 150  # The sizes are those of a panel with its margins.
LEFT, RIGHT, TOP, BOTTOM = 50, 285, 30, 125  # edges of the axes within a panel
CAPTION_HEIGHT = 30


def draw_panel(title, values):
    peak = max(values) or 1
    points = " ".join(
        f"{LEFT + (RIGHT - LEFT) * i / (len(values) - 1):.0f},{BOTTOM - (BOTTOM - TOP) * value / peak:.0f}"
        for i, value in enumerate(values)
    )
    labels = (
        (LEFT - 5, TOP + 4, f"{peak:,.0f}"),
        (LEFT - 5, BOTTOM, 0),
        (RIGHT, BOTTOM + 14, f"round {len(values)}"),
    )
    return (
        f'<text x="{LEFT}" y="{TOP - 10}" font-weight="bold">{title}</text>'
        + "".join(f'<text x="{x}" y="{y}" text-anchor="end">{text}</text>' for x, y, text in labels)
        + f'<path d="M{LEFT} {TOP}V{BOTTOM}H{RIGHT}" fill="none" stroke="gray"/>'
        f'<polyline points="{points}" fill="none" stroke="steelblue" stroke-width="1.5"/>'
    )


def draw(caption, series):
    """Returns the image for lists of values by title."""
    height = -(-len(series) // COLUMNS) * HEIGHT + CAPTION_HEIGHT
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{COLUMNS * WIDTH}" height="{height}" '
        'font-family="sans-serif" font-size="11">',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="{LEFT}" y="{height - 10}">{caption}</text>',
    ]
    for i, (title, values) in enumerate(series.items()):
        lines.append(
            f'<g transform="translate({i % COLUMNS * WIDTH} {i // COLUMNS * HEIGHT})">{draw_panel(title, values)}</g>'
        )
    return "\n".join([*lines, "</svg>\n"])
