"""Callgrind's command line and its profiles."""

import re
from collections import Counter
from pathlib import Path

COMMAND = ["valgrind", "--tool=callgrind", "--vgdb=no", "--instr-atstart=no", "--collect-bus=yes", "--collect-systime=yes"]
CACHE_OPTIONS = ["--cache-sim=yes", "--dump-instr=yes", "--I1=32768,8,64", "--D1=32768,8,64", "--LL=524288,8,64"]
# Valgrind would count each byte of `rep movsb` as an instruction.
ENVIRONMENT = {"GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=1000000000:glibc.cpu.x86_rep_stosb_threshold=1000000000"}

ALLOCATOR = re.compile(r"(mi_)?(m|z|c|re)alloc(_aligned)?")
# Such a line selects the current or the called object or function. Only the first use of a number has the name.
SELECTION = re.compile(r"(?P<role>c?(?P<kind>ob|fn))=\((?P<number>\d+)\) ?(?P<name>.*)")


def totals(profile: Path, without_library: str) -> Counter[str]:
    """Sums the costs in a profile."""
    sums: Counter[str] = Counter()
    names: dict[tuple[str, str], str] = {}
    current = {"ob": "", "fn": "", "cfn": ""}
    events: list[str] = []
    positions, allocations, follows_call = 1, 0, False
    for line in filter(None, profile.read_text(errors="replace").splitlines()):
        if line[0] in "0123456789+-*":
            # The line after a call repeats the costs of the called function.
            if not follows_call and not current["ob"].endswith(without_library):
                sums.update(dict(zip(events, map(int, line.split()[positions:]), strict=False)))
            follows_call = False
        elif line.startswith("calls="):
            follows_call = True
            if ALLOCATOR.fullmatch(current["cfn"]) and not ALLOCATOR.fullmatch(current["fn"]):
                allocations += int(line.removeprefix("calls=").split()[0])
        elif selected := SELECTION.match(line):
            current[selected["role"]] = names.setdefault((selected["kind"], selected["number"]), selected["name"])
        elif line.startswith("positions:"):
            positions = len(line.split()) - 1
        elif line.startswith("events:"):
            events = line.split()[1:]
    return Counter(instructions=sums["Ir"], syscalls=sums["sysCount"], atomics=sums["Ge"], allocations=allocations)
