"""The crates whose code is in the program: none that only tests, build scripts or macros use."""

import json
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@dataclass
class Crate:
    name: str
    version: str
    description: str | None
    authors: list[str]
    license: str | None
    repository: str | None
    folder: Path
    is_own: bool
    # the names and versions of the linked crates that it uses directly
    dependencies: set[tuple[str, str]] = field(default_factory=set)


def cargo(*arguments: str) -> str:
    command = ["cargo", *arguments, "--locked", "--quiet", "--color=never"]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, cwd=ROOT).stdout


def linked_crates(target: str) -> list[Crate]:
    """The program's own crate first, then the others by name. `target` is a triple of Rust."""
    metadata = json.loads(cargo("metadata", "--format-version=1", f"--filter-platform={target}"))
    known = {
        (package["name"], package["version"]): Crate(
            name=package["name"],
            version=package["version"],
            description=package["description"],
            authors=package["authors"],
            license=package["license"],
            repository=package["repository"],
            folder=Path(package["manifest_path"]).parent,
            is_own=package["id"] in metadata["workspace_members"],
        )
        for package in metadata["packages"]
    }
    # the graph of `cargo metadata` also has the optional dependencies that only tests turn on
    options = ("--package=jabiru", "--edges=normal,no-proc-macro", "--prefix=depth", "--format= {p}")
    linked: dict[tuple[str, str], Crate] = {}
    path: list[Crate] = []
    for line in cargo("tree", f"--target={target}", *options).splitlines():
        depth, name, version = line.split()[:3]
        key = (name, version.removeprefix("v"))
        linked[key] = known[key]
        del path[int(depth) :]
        if path:
            path[-1].dependencies.add(key)
        path.append(known[key])
    return [path[0], *(linked[key] for key in sorted(linked) if linked[key] is not path[0])]
