"""Runs programs as a container engine would, without an engine.

A container has its own root folder, user, host name and network address. The root has only an unpacked
image, or the program with this machine's libraries, and the mounts that the caller names.
Capabilities, seccomp, the process namespace and limits of CPU and memory are not reproduced.
Use this only in `run_isolated`.
"""

import itertools
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = os.environ["JABIRU_PROGRAM"]
# The address of the tests, and of the name server, in the network of the containers.
GATEWAY = "10.77.0.1"
# Only a failing test waits that long. A rollout of a debug build on busy cores takes 45 s.
WAIT_SECONDS_MAX = 180
POLL_SECONDS = 0.25


def run(*command, check=True, **options):
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=2 * WAIT_SECONDS_MAX, check=False, **options
    )
    if check and done.returncode != 0:
        words = " ".join(map(str, command))
        raise AssertionError(f"`{words}` exits with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done


def wait_for(what, ask):
    """Asks until the answer is true, and returns it."""
    end = time.monotonic() + WAIT_SECONDS_MAX
    while not (answer := ask()):
        assert time.monotonic() < end, f"waited in vain until {what}"
        threading.Event().wait(POLL_SECONDS)
    return answer


def new_folder():
    folder = Path(tempfile.mkdtemp())
    folder.chmod(0o755)
    return folder


def say(text):
    print(f"--- {time.strftime('%T')} {text}", flush=True)


class Network:
    """A bridge with a name server, which knows only the names that it is given."""

    def __init__(self):
        self.lock = threading.Lock()
        self.numbers = itertools.count(2)
        self.hosts = new_folder() / "hosts"
        self.hosts.touch()
        run("ip", "link", "add", "containers", "address", "02:00:00:00:00:01", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "containers")
        run("ip", "link", "set", "containers", "up")
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]
        options += [f"--listen-address={GATEWAY}", "--bind-interfaces", f"--addn-hosts={self.hosts}"]
        self.server = subprocess.Popen(["dnsmasq", *options], stderr=subprocess.PIPE, text=True)
        self.wait_until_read()

    def wait_until_read(self):
        assert any(f"read {self.hosts}" in line for line in self.server.stderr), "dnsmasq has ended"

    def publish(self, records):
        """Replaces all names. A record is a name and an address."""
        with self.lock:
            self.hosts.write_text("".join(f"{address} {name}\n" for name, address in records))
            self.server.send_signal(signal.SIGHUP)
            self.wait_until_read()


@cache
def network():
    return Network()


@dataclass
class Image:
    user: int
    entrypoint: list
    command: list
    # paths in the image, each with the file of this machine that stands for it
    programs: dict
    # the empty folders that belong to the user
    folders: list = field(default_factory=list)
    # the files of a real image, in place of this machine's libraries
    root: Path | None = None
    # the program of QEMU, if the image is for another architecture
    emulator: str | None = None


def jabiru_image():
    """What the last stage of the Containerfile says."""
    stage = (ROOT / "packaging/container/Containerfile").read_text().split("\nFROM ")[-1]
    lines = dict(re.findall(r"^(USER|ENTRYPOINT|CMD) (.*)", stage, re.MULTILINE))
    return Image(
        user=int(lines["USER"].split(":")[0]),
        entrypoint=json.loads(lines["ENTRYPOINT"]),
        command=json.loads(lines["CMD"]),
        programs={"/usr/bin/jabiru": PROGRAM},
        folders=re.findall(r"^COPY .*--chown=\S+ \S+ (\S+)$", stage, re.MULTILINE),
    )


@dataclass
class Mount:
    source: Path
    target: str
    is_read_only: bool = False


class Container:
    def __init__(
        self, image, host_name, mounts, *, is_read_only, environment=None, user=None, groups=(),
        search=(), directory="/", sysctls=None,
    ):
        self.name = host_name
        self.image = image
        self.process = None
        self.folder = new_folder()
        self.root = self.folder / "root"
        self.log = self.folder / "log"
        self.log.touch()
        self.environment = {"PATH": "/usr/sbin:/usr/bin", "HOSTNAME": host_name, **(environment or {})}
        self.connect(sysctls or {})
        self.mount(image, mounts, search, is_read_only)
        user, group = user or (image.user, image.user)
        self.enter = [
            shutil.which("nsenter"), *self.namespaces, shutil.which("chroot"), f"--userspec={user}:{group}",
            f"--groups={','.join(map(str, [group, *groups]))}", self.root, "/.env", f"--chdir={directory}",
        ]

    def connect(self, sysctls):
        """Makes the namespaces. Each container gets a new address, as a pod does."""
        number = next(network().numbers)
        self.address = f"{GATEWAY[:-1]}{number}"
        self.link = f"container{number}"
        self.namespaces = [f"--{kind}={self.folder / kind}" for kind in ("net", "uts")]
        for kind in ("net", "uts"):
            (self.folder / kind).touch()
        run("unshare", *self.namespaces, "hostname", self.name)
        peer = ["peer", "name", "eth0", "netns", self.folder / "net"]
        run("ip", "link", "add", self.link, "up", "master", "containers", "type", "veth", *peer)
        commands = ["link set lo up", "link set eth0 up", f"address add {self.address}/24 dev eth0"]
        commands.append(f"route add default via {GATEWAY}")
        run("nsenter", *self.namespaces, "ip", "-batch", "-", input="\n".join(commands))
        for key, value in sysctls.items():
            assert key.startswith("net."), f"{key} would change this machine"
            run("nsenter", *self.namespaces, "tee", "/proc/sys/" + key.replace(".", "/"), input=value)

    def mount(self, image, mounts, search, is_read_only):
        if image.root:
            run("cp", "--archive", "--link", image.root, self.root)
        (self.root / "etc").mkdir(parents=True, exist_ok=True)
        run("mount", "--bind", self.root, self.root)
        resolver = f"nameserver {GATEWAY}\n"
        if search:
            resolver += f"search {' '.join(search)}\noptions ndots:5\n"
        (self.root / "etc/resolv.conf").write_text(resolver)
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        shared = [] if image.root else ["/lib", "/lib64", "/usr/lib", "/etc/ssl/certs/ca-certificates.crt"]
        if image.emulator:
            # for the emulator and for `env`; the image's own libraries have other paths
            shared = [f"/lib/{platform.machine()}-linux-gnu", "/lib64", "/lib/ld-linux-aarch64.so.1"]
            shared = [path for path in shared if not os.path.lexists(self.root / path[1:])] + [image.emulator]
        files = {path: path for path in shared if os.path.exists(path)}
        files |= {"/.env": shutil.which("env"), **image.programs}
        own = [Mount(Path(source), target, True) for target, source in files.items()]
        own += [Mount(Path(path), path) for path in ("/proc", "/dev/null", "/dev/urandom")]
        for mount in own + sorted(mounts, key=lambda mount: mount.target):
            target = self.root / mount.target.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            if mount.source.is_dir():
                target.mkdir(exist_ok=True)
            else:
                target.touch()
            run("mount", "-o", "bind,ro" if mount.is_read_only else "bind", mount.source, target)
        if is_read_only:
            run("mount", "-o", "remount,bind,ro", self.root)

    def inside(self, command):
        if self.image.emulator:
            # QEMU does not search the path
            command = [self.image.emulator, Path("/usr/bin") / command[0], *command[1:]]
        return [*self.enter, *command]

    def start(self, command):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                self.inside(command), env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def execute(self, *command, check=True, stdin=""):
        return run(*self.inside(command), env=self.environment, check=check, input=stdin)

    def stop(self, seconds, how=signal.SIGTERM):
        """Returns the exit code, which is negative if the process had to be killed."""
        self.process.send_signal(how)
        try:
            return self.process.wait(min(seconds, WAIT_SECONDS_MAX))
        except subprocess.TimeoutExpired:
            self.process.kill()
            return self.process.wait()

    def remove(self):
        """Keeps the log."""
        if self.process:
            self.stop(0, signal.SIGKILL)
        run("ip", "link", "delete", self.link)
        run("umount", "--lazy", self.root, self.folder / "net", self.folder / "uts")

    def print_log(self):
        print(f"--- the log of {self.name} at {self.address}", *self.log.read_text().splitlines()[-25:], sep="\n")


def wait_until_all_agree(container, names):
    """Returns the status of the cluster once it has just these nodes, and nothing is wrong."""
    last = None

    def ask():
        nonlocal last
        last = container.execute("jabiru", "status", "--json", check=False)
        status = json.loads(last.stdout) if last.returncode == 0 else {"nodes": []}
        serving = [node["node"] for node in status["nodes"] if node["state"] == "serving"]
        return sorted(serving) == names and len(status["nodes"]) == len(names) and status

    try:
        return wait_for(f"{', '.join(names)} agree", ask)
    except AssertionError as error:
        raise AssertionError(f"{error}:\n{last.stdout}{last.stderr}") from None
