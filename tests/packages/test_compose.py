"""The services of packaging/compose, run as `docker-compose config` describes them."""

import json
import os
import re
import shlex
import shutil
import signal
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from chat import Chat
from containers import (
    GATEWAY, ROOT, Container, Image, Mount, jabiru_image, network, new_folder, run, wait_for,
    wait_until_all_agree,
)

FILE = ROOT / "packaging/compose/compose.yaml"
IMAGES = {
    "jabiru": jabiru_image(),
    "haproxy": Image(99, [], [], {"/usr/sbin/haproxy": shutil.which("haproxy")}),
}
# A service with a key that is in neither set fails the test, which would not run it as an engine does.
APPLIED_KEYS = {
    "command", "entrypoint", "environment", "healthcheck", "hostname", "image", "networks", "ports",
    "profiles", "read_only", "stop_grace_period", "stop_signal", "sysctls", "tmpfs", "volumes", "working_dir",
}
IGNORED_KEYS = {"cap_drop", "logging", "network_mode", "pull_policy", "restart", "security_opt"}


def read_services(*options):
    environment = {"PATH": os.environ["PATH"], "HOME": str(new_folder())}
    done = run("docker-compose", "--file", FILE, *options, "config", "--format", "json", env=environment)
    assert not done.stderr, done.stderr
    return json.loads(done.stdout)["services"]


def seconds(duration):
    return sum(int(count) * {"h": 3600, "m": 60, "s": 1}[unit] for count, unit in re.findall(r"(\d+)(\w)", duration))


class Project:
    """The commands of Compose that the manual uses."""

    def __init__(self, images=None):
        """`images` has the services that do not run one of `IMAGES`."""
        self.images = images or {}
        self.services = read_services("--profile", "*")
        self.volumes = new_folder()
        self.running = {}
        self.created = []

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if failure:
            for container in self.created:
                container.print_log()
        for container in self.running.values():
            container.remove()

    def create(self, name):
        service = self.services[name]
        assert set(service) <= APPLIED_KEYS | IGNORED_KEYS, set(service) - APPLIED_KEYS - IGNORED_KEYS
        image = self.images.get(name) or IMAGES[service["image"].split(":")[0]]
        mounts = []
        for volume in service["volumes"]:
            source = Path(volume["source"])
            if volume["type"] == "volume":
                source = self.volumes / source
                source.mkdir(exist_ok=True)
                # an engine gives an empty volume the owner of the image's folder
                if volume["target"] in image.folders and not any(source.iterdir()):
                    os.chown(source, image.user, image.user)
            mounts.append(Mount(source, volume["target"], volume.get("read_only", False)))
        for target in service.get("tmpfs", []):
            mounts.append(Mount(new_folder(), target))
            mounts[-1].source.chmod(0o1777)
        container = Container(
            image, service.get("hostname", f"{len(self.created):012x}"), mounts,
            is_read_only=service.get("read_only"), environment=service.get("environment"),
            directory=service.get("working_dir", "/"), sysctls=service.get("sysctls"),
        )
        self.created.append(container)
        return container, service["entrypoint"] or image.entrypoint, service["command"] or image.command

    def publish_names(self):
        network().publish(
            (alias, container.address)
            for name, container in self.running.items()
            for alias in [name, *(self.services[name]["networks"]["default"] or {}).get("aliases", [])]
        )

    def run(self, name, *command):
        container, entrypoint, _ = self.create(name)
        container.execute(*entrypoint, *command)

    def set_up(self):
        """The commands in the opening comment of the file."""
        for line in re.findall(r"^#   docker compose run --rm (.*)", FILE.read_text(), re.MULTILINE):
            self.run(*shlex.split(line))

    def up(self, *names):
        """`up --detach --wait`"""
        for name in names:
            self.running[name], entrypoint, command = self.create(name)
            self.publish_names()
            self.running[name].start(entrypoint + command)
        for name in names:
            wait_for(f"{name} is healthy", lambda: self.is_healthy(name))

    def is_healthy(self, name):
        container = self.running[name]
        assert container.process.poll() is None, f"{name} has ended"
        check = self.services[name].get("healthcheck")
        return not check or container.execute(*check["test"][1:], check=False).returncode == 0

    def stop(self, *names):
        def stop_one(name):
            service = self.services[name]
            how = signal.Signals[service.get("stop_signal", "SIGTERM")]
            return self.running[name].stop(seconds(service.get("stop_grace_period", "10s")), how)

        with ThreadPoolExecutor() as threads:
            codes = list(threads.map(stop_one, names))
        for name in names:
            self.running.pop(name).remove()
        self.publish_names()
        return codes

    def locate(self, port):
        published = {int(one["published"]): one["target"] for one in self.services["balancer"]["ports"]}
        return self.running["balancer"].address, published[port]


class Compose(unittest.TestCase):
    def test_three_nodes_and_a_balancer_start_and_only_the_balancer_has_ports(self):
        services = read_services()
        self.assertEqual(sorted(services), ["balancer", "node1", "node2", "node3"])
        self.assertEqual([name for name in services if "ports" in services[name]], ["balancer"])

    def test_chat_goes_on_through_a_rollout_and_scaling(self):
        with Project() as project:
            self.roll_and_scale(project)

    def roll_and_scale(self, project):
        nodes = [f"node{number}" for number in range(1, 6)]
        project.set_up()
        project.up(*read_services())
        wait_until_all_agree(project.running["node1"], nodes[:3])
        chat = Chat("localhost", project.volumes / "keys/ca.pem", project.locate)
        self.addCleanup(chat.close)
        chat.begin(project.running["node1"])
        sessions = project.running["node1"].execute("jabiru", "sessions", "--json").stdout
        self.assertEqual(set(re.findall(r'"(10\.[\d.]+)[:"]', sessions)), {GATEWAY}, "the clients' addresses")

        # as the manual's loop does, without a pause
        for name in nodes[:3]:
            self.assertEqual(project.stop(name), [0])
            project.up(name)
        chat.go_on("each node was replaced")

        project.up(*nodes[3:])
        wait_until_all_agree(project.running["node1"], nodes)
        chat.go_on("five nodes run")
        # the balancer has not been restarted, and must find the new nodes
        self.assertEqual(project.stop(*nodes[:3]), [0, 0, 0])
        chat.go_on("only the new nodes run")
        project.up(*nodes[:3])
        wait_until_all_agree(project.running["node1"], nodes)

        self.assertEqual(project.stop(*nodes[2:]), [0, 0, 0])
        for name in nodes[2:]:
            project.running["node1"].execute("jabiru", "leave", name)
        wait_until_all_agree(project.running["node1"], nodes[:2])
        chat.go_on("two nodes are left")
        chat.judge()
        self.doCleanups()
        self.assertEqual(project.stop(*nodes[:2]), [0, 0])
