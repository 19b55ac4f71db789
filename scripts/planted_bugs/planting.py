"""Writes a copy of the project with the bugs in it, and builds its test programs."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from planted_bugs.bugs import ROOT, Bug

# Is added to each crate with bugs. It reads no clock, draws no random number and does not use the
# simulated disk, so a run is the same with and without a bug until it reaches the bug's site.
SWITCH = """
fn is_planted(bug: &'static str) -> bool {
    use std::io::Write as _;
    static BUG: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    static REACHED: std::sync::Mutex<std::collections::BTreeSet<&str>> =
        std::sync::Mutex::new(std::collections::BTreeSet::new());
    let is_first = REACHED.lock().is_ok_and(|mut reached| reached.insert(bug));
    if is_first && let Some(path) = std::env::var_os("JABIRU_REACHED") {
        let file = std::fs::File::options().append(true).open(path);
        let _ = file.and_then(|mut file| file.write_all(format!("{bug}\\n").as_bytes()));
    }
    BUG.get_or_init(|| std::env::var("JABIRU_BUG").unwrap_or_default()) == bug
}
"""
# the hidden files that a build needs
HIDDEN_FILES = (
    Path(".cargo/config.toml"),
    Path(".config/many-seeds.toml"),
    Path(".dockerignore"),
    *(file.relative_to(ROOT) for file in ROOT.glob(".fuzz/checks/*.rs")),
)


def with_bugs(source: str, bugs: list[Bug]) -> str:
    """Only inserts text around the sites, so one site may lie within another."""
    insertions = []
    for bug in bugs:
        [(start, end)] = bug.sites(source)
        condition = f'if crate::is_planted("{bug.name}")'
        if bug.function:
            insertions.append((start, f" {condition} {{ return {bug.put}; }}"))
        else:
            insertions += [(start, f"({condition} {{ {bug.put} }} else {{ "), (end, " })")]
    for position, text in sorted(insertions, reverse=True):
        source = source[:position] + text + source[position:]
    return source


def sources(root: Path) -> set[Path]:
    found: set[Path] = set()
    for folder, inner, files in os.walk(root):
        inner[:] = [name for name in inner if name != "target" and not name.startswith(".")]
        found.update(Path(folder, name).relative_to(root) for name in files if name[0] != ".")
    return found


def copy_project(tree: Path) -> None:
    """Copies the sources and the libraries built from them, with the times that cargo compares."""
    built = ROOT.glob("target/debug/build/**/*")
    for file in [*sources(ROOT), *(file.relative_to(ROOT) for file in built if file.is_file())]:
        (tree / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / file, tree / file)


def plant(tree: Path, bugs: list[Bug]) -> None:
    """Gives `tree` the present sources with `bugs`. Only the files that differ are written."""
    wanted = {file: (ROOT / file).read_bytes() for file in [*sources(ROOT), *HIDDEN_FILES]}
    for file in {bug.path for bug in bugs}:
        own = [bug for bug in bugs if bug.path == file]
        wanted[file] = with_bugs(wanted[file].decode(), own).encode()
    for crate in {Path(bug.file).parts[0] for bug in bugs}:
        wanted[Path("src", crate, "lib.rs")] += SWITCH.encode()
    for file, content in wanted.items():
        if not (tree / file).exists() or (tree / file).read_bytes() != content:
            (tree / file).parent.mkdir(parents=True, exist_ok=True)
            (tree / file).write_bytes(content)
            shutil.copymode(ROOT / file, tree / file)


def build(kind: str, bugs: list[Bug], programs: list[str]) -> dict[str, str]:
    """Builds test programs with `bugs`, and returns their paths by their names."""
    tree = ROOT / "target" / "mutants" / kind
    if not tree.exists():
        copy_project(tree)
    for file in sources(tree) - sources(ROOT):
        (tree / file).unlink()
    plant(tree, bugs)
    # as in scripts/test: with another setting, cargo would not use the copied libraries
    incremental = "1" if any(ROOT.glob("target/debug/incremental/*")) else "0"
    env = dict(os.environ, CARGO_TARGET_DIR=str(tree / "target"), CARGO_INCREMENTAL=incremental)
    command = ["cargo", "test", "--locked", "--no-run", "--message-format=json"]
    command += [f"--test={program}" for program in programs]
    done = subprocess.run(command, cwd=tree, env=env, stdout=subprocess.PIPE, check=False)
    messages = [json.loads(line) for line in done.stdout.splitlines()]
    if done.returncode != 0:
        notes = [one["message"] for one in messages if "message" in one]
        sys.exit("".join(note["rendered"] for note in notes if note["level"] == "error"))
    built = (one for one in messages if "executable" in one and one["target"]["kind"] == ["test"])
    return {one["target"]["name"]: one["executable"] for one in built}
