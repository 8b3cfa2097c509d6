"""Builds a copy of the checkout in which many bugs can be switched on, one at a time.

A build takes minutes, so the bugs share a build: a function that they change gets each of its bodies, and the variable
PLANTED=NAME selects a body at run time (mutant schemata: Untch, Offutt and Harrold, ISSTA'93). Only a bug that changes
something else, such as a constant, needs a build of its own. The copy is in $PLANTED_DIR (default: target/planted).
"""

import collections
import difflib
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
COPY = Path(os.environ.get("PLANTED_DIR", ROOT / "target/planted")).resolve()
LOOK = COPY / "target/debug/look"

SWITCH_FILE = "src/core/src/lib.rs"
SWITCH = """
/// The name of the planted bug that is switched on.
pub fn planted() -> &'static str {
    static NAME: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("PLANTED").unwrap_or_default());
    &NAME
}
"""

# The first line of a function that can choose its body at run time, which a `const fn` cannot.
FUNCTION = re.compile(r"( *)(pub(\([a-z: ]+\))? )?(async )?fn ")


def fail(why):
    print(f"error: {why}", file=sys.stderr)
    sys.exit(2)


def lines_of(path):
    return path.read_text().splitlines(keepends=True)


def bodies(lines):
    """The line ranges of the bodies of all functions, without their braces. Relies on rustfmt's layout."""
    number = 0
    while number < len(lines):
        if function := FUNCTION.match(lines[number]):
            first = next(n for n in range(number, len(lines)) if lines[n].rstrip().endswith(("{", ";", "}")))
            if lines[first].rstrip().endswith("{"):
                end = lines.index(function[1] + "}\n", first)
                # Two bodies would return different types.
                if not re.search(r"-> .*\bimpl\b", "".join(lines[number : first + 1])):
                    yield first + 1, end
                number = end
        number += 1


class Bug:
    def __init__(self, patch):
        self.name = patch.stem
        try:
            text = patch.read_text()
        except UnicodeDecodeError:
            fail(f"{patch} is not UTF-8")

        def field(name):
            return "".join(re.findall(rf"^# {name}: (.*)", text, re.M))

        protocol = field("Protocol") or "raft"
        if protocol not in ("raft", "pbft"):
            fail(f"{patch} names the protocol `{protocol}`: use raft or pbft")
        self.arguments = [protocol, *field("Options").split()]
        # The patched lines of each file.
        with tempfile.TemporaryDirectory() as scratch:
            paths = re.findall(r"^\+\+\+ b/(\S+)", text, re.M)
            commands = [
                (["cp", "--parents", *paths, scratch], ROOT),
                (["patch", "-p1", "-s", "-f", "-r", "-", "-i", patch], scratch),
            ]
            if not paths or any(subprocess.run(command, cwd=where).returncode for command, where in commands):
                fail(f"{patch} does not apply: make it with `git diff`, at the root of the checkout")
            self.files = {path: lines_of(Path(scratch, path)) for path in paths}
        self.bodies = self.changed_bodies()

    def changed_bodies(self):
        """The new bodies by file and line range; None if the patch also changes something else."""
        changed = {}
        for path, new in self.files.items():
            old = lines_of(ROOT / path)
            ranges = list(bodies(old))
            edits = difflib.SequenceMatcher(None, old, new, autojunk=False).get_opcodes()
            for kind, start, end, new_start, new_end in reversed(edits):
                if kind == "equal":
                    continue
                body = next(((first, last) for first, last in ranges if first <= start and end <= last), None)
                # New lines that end the function add another one.
                if not body or old[body[1]] in new[new_start:new_end]:
                    return None
                lines = changed.setdefault((path, body), old[body[0] : body[1]])
                lines[start - body[0] : end - body[0]] = new[new_start:new_end]
        return changed


def switchable(bugs):
    """The files in which all these bugs can be switched on."""
    variants = collections.defaultdict(list)
    for bug in bugs:
        for place, body in bug.bodies.items():
            variants[place] += [f'"{bug.name}" => {{\n', *body, f"}} // {bug.name}\n"]
    files = {SWITCH_FILE: lines_of(ROOT / SWITCH_FILE) + [SWITCH]}
    for (path, (start, end)), arms in sorted(variants.items(), reverse=True):
        lines = files.setdefault(path, lines_of(ROOT / path))
        core = "crate" if path.startswith("src/core/") else "consensusctl_core"
        lines[start:end] = [f"match {core}::planted() {{\n", *arms, "_ => {\n", *lines[start:end], "}}\n"]
    return files


def write_copy(files):
    """Copies the checkout with these files replaced. Unchanged files keep their times, so Cargo skips their crates."""
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    # The old file of a module that has moved into a folder would make the module ambiguous.
    for copy in list((COPY / "tree").rglob("*.rs")):
        if not (ROOT / copy.relative_to(COPY / "tree")).exists():
            copy.unlink()
    for path in listed.splitlines():
        copy = COPY / "tree" / path
        # Crates reach the protos through links to their folder.
        if (ROOT / path).is_symlink() and (ROOT / path).is_dir():
            copy.parent.mkdir(parents=True, exist_ok=True)
            if not copy.is_symlink():
                copy.symlink_to((ROOT / path).readlink())
        elif (ROOT / path).is_file():
            content = "".join(files[path]).encode() if path in files else (ROOT / path).read_bytes()
            if not copy.exists() or copy.read_bytes() != content:
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(content)


def cargo(*arguments):
    """Runs Cargo in the copy, and returns the finished process."""
    environment = {**os.environ, "CARGO_PROFILE_DEV_DEBUG": "false", "CARGO_TARGET_DIR": str(COPY / "target")}
    # Some lints, such as that for a division by zero, would stop a build that `cargo check` has accepted.
    command = ["cargo", "--config", 'target."cfg(all())".rustflags=["--cap-lints=warn"]', *arguments]
    return subprocess.run(command, cwd=COPY / "tree", env=environment, capture_output=True, text=True)


def build_look():
    built = cargo("build", "--quiet", "--package", "consensusctl-planted")
    if built.returncode:
        fail(f"the patched copy does not build\n{built.stderr}")
