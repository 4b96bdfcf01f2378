"""Generate tables for training runs."""

CHARACTER_CODES = [*range(48, 58), *range(65, 91), *range(97, 123)]


def table(rng, kind, rows):
    """Return a CSV table whose label can be learned from its other columns."""
    records = []
    for row in range(rows):
        group = row % (len(CHARACTER_CODES) if kind == "codes" else 3)
        record = {name: round(rng.gauss(2 * (group >> bit & 1), 0.5), 3) for bit, name in enumerate("abcdef")}
        if kind in ("times", "mixed"):
            record["time"] = 1_700_000_000 + rng.randrange(30_000_000)
        if kind == "mixed":
            record["town"] = rng.choice(["Ayr", "Ely", "Rye", ""])
            record["sold"] = f"2024-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}"
        labels = {
            "codes": CHARACTER_CODES[group],
            "words": ("low", "fair", "high")[group % 3],
            "reals": round(100 + 30 * record["a"] - 7 * record["b"], 2),
        }
        records.append(record | {"target": labels.get(kind, group)})  # a column named "label" always holds classes
    lines = [records[0].keys(), *(record.values() for record in records)]
    return "".join(",".join(map(str, line)) + "\n" for line in lines)
