"""Takes commands from docs/backup.md, so that the tests run what an operator would copy."""

import re
from pathlib import Path

PAGE = Path(__file__).resolve().parents[3] / "docs/backup.md"


def code_blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
