"""The files of scripts/release, in the folder JABIRU_RELEASE. release.sh runs these tests."""

import hashlib
import json
import os
import platform
import shutil
import tomllib
import unittest
from functools import cache
from pathlib import Path

import test_compose
from chat import Chat
from containers import ROOT, Container, Image, Mount, jabiru_image, new_folder, run, wait_for, wait_until_all_agree

RELEASE = Path(os.environ["JABIRU_RELEASE"])
ARCHITECTURES = os.environ["JABIRU_RELEASE_ARCHITECTURES"].split()
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
PROCESSORS = {"amd64": "x86_64", "arm64": "aarch64"}
[NATIVE] = [name for name, processor in PROCESSORS.items() if processor == platform.machine()]
IMAGE = RELEASE / f"jabiru-{VERSION}-image.tar"
CHART = RELEASE / f"jabiru-{VERSION}-chart.tgz"


def sha256(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


def skopeo(architecture, *arguments):
    return run("skopeo", "--insecure-policy", f"--tmpdir={new_folder()}", f"--override-arch={architecture}", *arguments).stdout


def settings(architecture, source=f"oci-archive:{IMAGE}"):
    """The configuration of the image that an engine of this architecture would choose."""
    return json.loads(skopeo(architecture, "inspect", "--config", "--raw", source))


@cache
def image(architecture):
    """The image as skopeo and umoci read it. They check each digest."""
    folder = new_folder()
    skopeo(architecture, "copy", f"oci-archive:{IMAGE}", f"oci:{folder}/layout:one")
    root = folder / "root"
    run("umoci", "raw", "unpack", "--image", f"{folder}/layout:one", root)
    config = settings(architecture)["config"]
    user = int(config["User"].split(":")[0])
    return Image(
        user, config["Entrypoint"], config["Cmd"], programs={}, root=root,
        folders=[f"/{path.relative_to(root)}" for path in sorted(root.rglob("*")) if path.lstat().st_uid == user],
        emulator=None if architecture == NATIVE else shutil.which(f"qemu-{PROCESSORS[architecture]}"),
    )


@cache
def archive(architecture):
    folder = new_folder()
    name = f"jabiru-{VERSION}-linux-{architecture}"
    run("tar", "--extract", "--file", RELEASE / f"{name}.tar.gz", "--directory", folder)
    assert [path.name for path in folder.iterdir()] == [name]
    return folder / name


class Files(unittest.TestCase):
    def test_checksums_cover_each_file(self):
        checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=RELEASE, env={"LC_ALL": "C"}).stdout
        others = [f"{path.name}: OK" for path in RELEASE.iterdir() if path.name != "SHA256SUMS"]
        self.assertCountEqual(checked.splitlines(), others)

    def test_archive_has_manual_pages_and_licences(self):
        names = ["LICENSE-APACHE", "LICENSE-MIT", "jabiru.service", "share/doc/jabiru/licenses.gz"]
        names += ["share/man/man1/jabiru.1.gz", "share/man/man1/jabiru-user-add.1.gz"]
        for architecture in ARCHITECTURES:
            for name in names:
                self.assertGreater((archive(architecture) / name).stat().st_size, 0, name)
            run(ROOT / "scripts/lib/check-glibc", archive(architecture) / "bin/jabiru")

    def test_package_can_be_installed_with_the_oldest_c_library(self):
        for architecture in ARCHITECTURES:
            package = RELEASE / f"jabiru_{VERSION}-1_{architecture}.deb"
            fields = run("dpkg-deb", "--show", "--showformat=${Package} ${Version} ${Architecture}", package).stdout
            self.assertEqual(fields, f"jabiru {VERSION}-1 {architecture}")
            depends = run("dpkg-deb", "--field", package, "Depends").stdout.strip().split(", ")
            self.assertEqual([one for one in depends if one.startswith("libc6")], ["libc6 (>= 2.34)"])
            self.assertIn("systemd/system/jabiru.service\n", run("dpkg-deb", "--contents", package).stdout)

    def test_archive_package_image_and_bill_of_materials_have_the_same_program(self):
        for architecture in ARCHITECTURES:
            unpacked = new_folder()
            run("dpkg-deb", "--extract", RELEASE / f"jabiru_{VERSION}-1_{architecture}.deb", unpacked)
            digest = sha256(archive(architecture) / "bin/jabiru")
            self.assertEqual(sha256(unpacked / "usr/bin/jabiru"), digest)
            self.assertEqual(sha256(image(architecture).root / "usr/bin/jabiru"), digest)
            self.assertEqual(self.bill(architecture)["metadata"]["component"]["hashes"][0]["content"], digest)

    def bill(self, architecture):
        return json.loads((RELEASE / f"jabiru-{VERSION}-linux-{architecture}.cdx.json").read_text())

    def test_bill_of_materials_has_only_linked_crates(self):
        for architecture in ARCHITECTURES:
            bill = self.bill(architecture)
            names = {one["name"] for one in bill["components"]}
            self.assertLessEqual({"aws-lc-sys", "jabiru-router", "tikv-jemalloc-sys", "tokio"}, names)
            self.assertEqual(names & {"cc", "jabiru-simulator", "proptest", "serde_derive", "windows-sys"}, set())
            used = {reference for one in bill["dependencies"] for reference in one["dependsOn"]}
            self.assertEqual(used, {one["bom-ref"] for one in bill["components"]})

    def test_chart_names_the_image_of_this_version(self):
        values = ["--set", "domains={example.org}", "--set", "image.repository=registry.example.org/jabiru"]
        run("helm", "lint", "--strict", CHART, *values)
        rendered = run("helm", "template", "jabiru", CHART, *values).stdout
        self.assertIn(f'image: "registry.example.org/jabiru:{VERSION}"', rendered)

    def test_image_is_what_the_containerfile_describes(self):
        expected = jabiru_image()
        for architecture in ARCHITECTURES:
            found = image(architecture)
            self.assertEqual((found.user, found.entrypoint, found.command), (expected.user, expected.entrypoint, expected.command))
            self.assertCountEqual(found.folders, [*expected.folders, "/home/nonroot"])
            self.assertEqual(settings(architecture)["config"]["Healthcheck"]["Test"], ["CMD", "/usr/bin/jabiru", "ready"])
            self.assertIn("BEGIN CERTIFICATE", (found.root / "etc/ssl/certs/ca-certificates.crt").read_text())
            self.assertEqual((found.root / "tmp").stat().st_mode & 0o7777, 0o1777)
            self.assertEqual([path.name for path in found.root.glob("**/*bin/*")], ["jabiru"])

    def test_image_is_also_an_archive_in_the_format_of_docker(self):
        for architecture in ARCHITECTURES:
            source = f"docker-archive:{IMAGE}:jabiru:{VERSION}-{architecture}"
            skopeo(architecture, "copy", source, f"dir:{new_folder()}")
            self.assertEqual(settings(architecture, source), settings(architecture))
            self.assertEqual(settings(architecture)["architecture"], architecture)

    def test_podman_loads_the_image_of_its_architecture(self):
        folder = new_folder()
        podman = ["podman", "--storage-driver=vfs", "--events-backend=none", "--cgroup-manager=cgroupfs"]
        podman += [f"--{name}={folder / name}" for name in ("root", "runroot", "tmpdir")]
        run(*podman, "load", "--input", IMAGE)
        [loaded] = json.loads(run(*podman, "image", "inspect", f"jabiru:{VERSION}").stdout)
        self.assertEqual(loaded["Architecture"], NATIVE)

    def test_node_runs_from_each_image_alone(self):
        for architecture in ARCHITECTURES:
            with self.subTest(architecture):
                self.run_node(image(architecture))

    def run_node(self, its_image):
        volumes = [Mount(new_folder(), target) for target in jabiru_image().folders]
        for volume in volumes:
            os.chown(volume.source, its_image.user, its_image.user)
        container = Container(its_image, "node1", volumes, is_read_only=True)
        self.addCleanup(container.remove)

        def is_ready():
            assert container.process.poll() is None, container.log.read_text()
            return container.execute("jabiru", "ready", check=False).returncode == 0

        container.execute("jabiru", "init", "--domain", "localhost")
        container.start(its_image.entrypoint + its_image.command)
        wait_for("the node is ready", is_ready)
        container.execute("jabiru", "user", "add", "romeo@localhost", stdin="Wherefore art thou")
        self.assertEqual(container.execute("jabiru", "user", "list").stdout, "romeo@localhost\n")
        self.assertEqual(container.stop(60), 0)


class Cluster(unittest.TestCase):
    def test_node_of_another_architecture_joins_and_serves_clients(self):
        other = next((name for name in ARCHITECTURES if name != NATIVE), NATIVE)
        images = {name: image(NATIVE) for name in ("setup", "node1", "node2")}
        with test_compose.Project(images | {"node3": image(other)}) as project:
            self.join_and_serve(project)

    def join_and_serve(self, project):
        nodes = ["node1", "node2", "node3"]
        project.set_up()
        project.up("node1", "node2", "balancer")
        wait_until_all_agree(project.running["node1"], nodes[:2])
        chat = Chat("localhost", project.volumes / "keys/ca.pem", project.locate)
        self.addCleanup(chat.close)
        chat.begin(project.running["node1"])

        project.up("node3")
        wait_until_all_agree(project.running["node3"], nodes)
        chat.go_on("the third node has joined")
        self.assertEqual(project.stop(*nodes[:2]), [0, 0])
        chat.go_on("only the third node runs")
        project.up(*nodes[:2])
        wait_until_all_agree(project.running["node1"], nodes)
        # the sessions move back, and the others now read what the third node has stored
        self.assertEqual(project.stop("node3"), [0])
        project.up("node3")
        wait_until_all_agree(project.running["node3"], nodes)
        chat.go_on("the third node was replaced")
        chat.judge()
        self.doCleanups()
