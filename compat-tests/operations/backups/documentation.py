"""Takes commands from the pages in docs/, so that the tests run what an operator would copy."""

import re
from pathlib import Path

PAGE = Path(__file__).resolve().parents[3] / "docs/backup.md"


def code_blocks(language: str, page: Path = PAGE) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
