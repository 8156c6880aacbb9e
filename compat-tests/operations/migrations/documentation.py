"""Takes commands and permissions from docs/migrating.md, so that the tests use what an operator would copy."""

import re
import shlex
import textwrap

from operations.backups import documentation

PAGE = documentation.PAGE.with_name("migrating.md")


def command(start: str, replacements: dict[str, str]) -> list[str]:
    """Returns the first example that begins with `start`. Every address and path in it must have a replacement."""
    blocks = re.findall(r"^ *```sh\n(.*?)^ *```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    words = shlex.split(next(block for block in map(textwrap.dedent, blocks) if block.startswith(start)))
    assert replacements.keys() <= set(words), f"{words} lacks one of {list(replacements)}"
    assert all(word in replacements for word in words if "/" in word), f"{words} names an unknown address or path"
    return [replacements.get(word, word) for word in words]


def source_permissions() -> list[str]:
    """Returns the commands that the source's user needs, in the form `name` or `name|subcommand`."""
    item = re.search(r"^- Its user needs (.*(?:\n  .*)*)", PAGE.read_text(), re.MULTILINE)[1]
    return ["|".join(name.lower().split()) for name in re.findall(r"`([A-Z\s]+)`", item)]


def rules(user: str) -> list[str]:
    """Returns the ACL rules that the page gives a user, without the password."""
    return re.search(rf"^ACL SETUSER {user} on >PASSWORD (.*)", PAGE.read_text(), re.MULTILINE)[1].split()
