"""Combines the lines that several rounds of a benchmark print into one line with medians and ranges."""

import re
import statistics
from collections.abc import Sequence

# A number, and the punctuation after it.
FIGURE = re.compile(r"(-?\d+(?:,\d{3})*(?:\.(\d+))?)(%?)([,;:.]?)")


def cell(figures: Sequence[float], style: str, unit: str = "") -> str:
    """Formats the median, and the range unless all rounds agree. `style` is a format specification."""
    median, low, high = (format(pick, style) for pick in (statistics.median(figures), min(figures), max(figures)))
    return f"{median}{unit}" if low == high else f"{median}{unit} ({low}\N{EN DASH}{high})"


def combine_words(words: Sequence[str]) -> str:
    matches = [match for word in words if (match := FIGURE.fullmatch(word))]
    if len(set(words)) == 1 or len(matches) < len(words):
        return " or ".join(dict.fromkeys(words))
    grouping = "," if any("," in match[1] for match in matches) else ""
    decimals = max(len(match[2] or "") for match in matches)
    figures = [float(match[1].replace(",", "")) for match in matches]
    return cell(figures, f"{grouping}.{decimals}f", matches[0][3]) + matches[0][4]


def combine(lines: Sequence[str]) -> str:
    """Combines each figure separately, so a ratio is the median of the rounds' ratios. Keeps all lines if they do not align."""
    rounds = [line.split() for line in lines]
    if len({len(words) for words in rounds}) > 1:
        return "\n".join(lines)
    return " ".join(combine_words(words) for words in zip(*rounds, strict=True))


def method(rounds: int) -> str:
    return "Each row is one round." if rounds == 1 else f"Each figure is the median and range of {rounds} rounds on new servers."
