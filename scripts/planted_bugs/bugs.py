"""Reads the tables of bugs, and checks that they fit the source and the tests."""

import re
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
TABLES = Path(__file__).resolve().parent / "tables"
MODELS = ROOT / "tests/simulation/models.rs"
CHECKER = ROOT / "tests/cluster/faults/checker"
# stands for the checker's own schedules, of which each seed has another one
RANDOM = "random"
# the test program with the fault checker
CLUSTER = "cluster"


class Bug(NamedTuple):
    """An entry of a table. Only a change of its name, its site or `put` needs a new build."""

    name: str
    # Relative to `src`.
    file: str
    # The Rust expression that the site evaluates to if the bug is on.
    put: str
    # The site, if it is an expression. If the expression occurs more than once, it stands in
    # backticks, amid its context. Line breaks in the source do not matter.
    find: str = ""
    # The site, if it is a whole function. The function then returns `put` at once.
    function: str = ""
    # One of these must be violated in `model` or in one of `schedules`.
    invariants: Sequence[int | str] = ()
    # A part of the name of a test in MODELS.
    model: str = ""
    # RANDOM, or the names of files in the checker's folder `mutants`.
    schedules: Sequence[str] = ()
    # The seed of RANDOM that is tried before the others.
    first_seed: int | None = None
    # Simulated tests, for what the checker's devices rarely or never do. They are tried after the
    # schedules, and one must fail. A test of another program than CLUSTER is "PROGRAM TEST".
    tests: Sequence[str] = ()

    @property
    def kind(self) -> str:
        return "models" if self.model else "sessions"

    @property
    def path(self) -> Path:
        return Path("src", self.file)

    def sites(self, source: str) -> list[tuple[int, int]]:
        """The spans of `source` that match. That of a function is empty, at the start of its body."""
        if self.function:
            heads = re.finditer(rf"\bfn {self.function}(?=[(<])", source)
            return [(start, start) for head in heads for start in [body_start(source, head.end())]]
        parts = self.find.split("`") if "`" in self.find else ["", self.find, ""]
        before, expression, after = (pattern_of(part) for part in parts)
        matches = re.finditer(rf"{before}\s*({expression})\s*{after}", source)
        return [match.span(1) for match in matches]


def pattern_of(code: str) -> str:
    """A regular expression for Rust code, however rustfmt breaks its lines."""
    tokens = re.findall(r"\w+|\S", code)
    return r"\s*".join((r",?\s*" if token in ")]}" else "") + re.escape(token) for token in tokens)


def body_start(source: str, position: int) -> int:
    """The position after the brace that opens the function whose name ends at `position`."""
    depth = 0
    while source[position] != "{" or depth > 0:
        depth += (source[position] == "(") - (source[position] == ")")
        position += 1
    return position + 1


def schedule_file(name: str) -> Path:
    return CHECKER / "mutants" / f"{name}.toml"


def read_bugs() -> list[Bug]:
    tables = (tomllib.loads(file.read_text()) for file in sorted(TABLES.glob("*.toml")))
    return [Bug(name, **fields) for table in tables for name, fields in table.items()]


def program_and_test(entry: str) -> tuple[str, str]:
    """Splits an entry of `Bug.tests`."""
    program, _, test = entry.rpartition(" ")
    return program or CLUSTER, test


def has_test(entry: str) -> bool:
    program, test = program_and_test(entry)
    *modules, name = test.split("::")
    module = ROOT.joinpath("tests", program, *modules)
    files = (module.with_suffix(".rs"), module / "mod.rs")
    return any(file.exists() and f"fn {name}()" in file.read_text() for file in files)


def mismatches(bugs: list[Bug]) -> list[str]:
    """What does not fit: sites that do not occur exactly once, and missing tests or schedules."""
    found: list[str] = []
    models = re.findall(r"\nfn (\w+)\(\) \{", MODELS.read_text())
    verdict = (CHECKER / "verdict.rs").read_text()
    names = [bug.name for bug in bugs]
    for bug in bugs:
        faults = []
        file = ROOT / bug.path
        count = len(bug.sites(file.read_text())) if file.exists() else 0
        if count != 1:
            faults.append(f"{count} places in {bug.path} match its site, not one")
        if names.count(bug.name) > 1:
            faults.append("another bug has the same name")
        if bug.model:
            matching = [test for test in models if bug.model in test]
            if len(matching) != 1:
                faults.append(f"{len(matching)} tests of the models match {bug.model!r}")
        else:
            unknown = (name for name in bug.invariants if f"Invariant::{name} " not in verdict)
            faults.extend(f"the checker has no invariant {name}" for name in unknown)
        for name in bug.schedules:
            if name != RANDOM and not schedule_file(name).exists():
                faults.append(f"its schedule {name} is missing")
        faults.extend(f"its test {test} is missing" for test in bug.tests if not has_test(test))
        if bug.first_seed is not None and RANDOM not in bug.schedules:
            faults.append("it has a first seed, but no random schedules")
        found.extend(f"{bug.name}: {fault}" for fault in faults)
    return found
