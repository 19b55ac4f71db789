"""Runs test programs with one bug at a time, until a run notices the bug."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from threading import Lock
from typing import NamedTuple

from planted_bugs.bugs import CLUSTER, RANDOM, ROOT, Bug, program_and_test, schedule_file

SEEDS = range(*map(int, os.environ.get("JABIRU_SEEDS", "200").split("..")))
# the seeds of a written schedule, which only change its timing
TIMINGS = SEEDS if "JABIRU_SEEDS" in os.environ else range(6)
# with a bug, a run may never end
RUN_SECONDS_MAX = "300"
# the exit code of `timeout`
TIMED_OUT = 124
# the tests of the fault checker
SCHEDULES = "simulated::schedules"
# a test has failed without naming an invariant
PANIC = "Panic"


class Trial(NamedTuple):
    """A test with one seed. A test of `Bug.tests` has no seed here: it runs with its own seeds."""

    program: str
    test: str
    seed: int | None = None
    schedule: str = ""

    def __str__(self) -> str:
        return self.test if self.seed is None else f"{self.schedule or self.test}, seed {self.seed}"


class Outcome(NamedTuple):
    # the invariants that have failed, and that no known failure explains
    violated: set[str]
    # the names of the bugs whose sites have run
    reached: set[str]


def random_seeds(bug: Bug) -> Iterator[int]:
    if bug.first_seed is not None:
        yield bug.first_seed
    yield from (seed for seed in SEEDS if seed != bug.first_seed)


def trials(bug: Bug) -> Iterator[Trial]:
    if bug.model:
        yield from (Trial("simulation", bug.model, seed) for seed in SEEDS)
    for name in bug.schedules:
        seeds = random_seeds(bug) if name == RANDOM else TIMINGS
        yield from (Trial(CLUSTER, SCHEDULES, seed, name) for seed in seeds)
    yield from (Trial(*program_and_test(entry)) for entry in bug.tests)


class Programs:
    """Test programs with the same planted bugs. Several threads may search with them."""

    def __init__(self, executables: dict[str, str]) -> None:
        self.executables = executables
        self.baselines: dict[Trial, Outcome] = {}
        self.locks: dict[Trial, Lock] = {}

    def run(self, trial: Trial, bug_name: str) -> Outcome:
        # with JABIRU_WITHOUT, a failing schedule is not shrunk
        env = dict(os.environ, JABIRU_BUG=bug_name, JABIRU_WITHOUT="")
        for name in ("JABIRU_SEED", "JABIRU_SEEDS", "JABIRU_SCHEDULE"):
            env.pop(name, None)
        command = ["timeout", RUN_SECONDS_MAX, self.executables[trial.program], trial.test]
        if trial.seed is None:
            command.append("--exact")
        else:
            env["JABIRU_SEED"] = str(trial.seed)
        if trial.schedule not in ("", RANDOM):
            env["JABIRU_SCHEDULE"] = str(schedule_file(trial.schedule))
        with tempfile.NamedTemporaryFile("r") as sites:
            env["JABIRU_REACHED"] = sites.name
            done = subprocess.run(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, check=False)
            reached = set(sites.read().splitlines())
        output = done.stdout.decode(errors="replace")
        if not re.search(r"^running [1-9]", output, re.MULTILINE):
            sys.exit(f"no test matches {trial.test!r}\n{output}")
        if done.returncode == 0:
            return Outcome(set(), reached)
        if done.returncode == TIMED_OUT:
            return Outcome({"Timeout"}, reached)
        pattern = r"; new: (.*)" if trial.schedule else r" \((\d+(?:, \d+)*)\)$"
        lists = re.findall(pattern, output, re.MULTILINE) if trial.seed is not None else []
        return Outcome(set(re.findall(r"\w+", " ".join(lists))) or {PANIC}, reached)

    def baseline(self, trial: Trial) -> Outcome:
        """The outcome without a bug. Each trial is run only once in this way."""
        with self.locks.setdefault(trial, Lock()):
            if trial not in self.baselines:
                self.baselines[trial] = self.run(trial, "")
            return self.baselines[trial]

    def search(self, bug: Bug) -> tuple[bool, str]:
        """Tries the trials of `bug` until one finds it. Returns whether one did, and the verdict."""
        others: set[str] = set()
        tried_count = 0
        unreached_count = 0
        failing_count = 0
        for trial in trials(bug):
            if trial.program not in self.executables:
                return False, f"NOT FOUND; the test program {trial.program} is missing"
            # a model reaches its sites with nearly every seed, so its baseline would save no run
            if not bug.model:
                if self.baseline(trial).violated:
                    failing_count += 1
                    continue
                if bug.name not in self.baseline(trial).reached:
                    unreached_count += 1
                    continue
            violated, reached = self.run(trial, bug.name)
            if bug.name not in reached:
                unreached_count += 1
                continue
            noticed = violated & ({PANIC} if trial.seed is None else set(map(str, bug.invariants)))
            if noticed and self.baseline(trial).violated:
                failing_count += 1
            elif noticed:
                invariants = "" if trial.seed is None else f": {', '.join(sorted(noticed))}"
                return True, f"found by {trial}{invariants}"
            else:
                tried_count += 1
                others |= violated
        return False, (
            f"NOT FOUND; {tried_count} runs reach its site, {unreached_count} do not, "
            f"{failing_count} fail without it; violated: {', '.join(sorted(others)) or 'nothing'}"
        )
