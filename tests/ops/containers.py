"""Runs the containers of a domain's compose file or manifests on a booted machine, without Docker or Kubernetes.

A container gets its command, environment, user, capabilities and mounts from those files, a read-only root, and its own
process and mount namespaces. The machine's root stands for all three images: it has Debian's packages already, and the
other steps of the Dockerfiles are applied to it. The host's files are below `HOST`, so that a container sees only what
it mounts. Every container uses the machine's network; host ports and network policies are not imitated.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import yaml

from tests.rig.waiting import until_blocking

from .machine import Machine

ROOT: Final = Path(__file__).parents[2]
COMPOSE: Final = ROOT / "deploy/docker/domain/compose.yaml"
MANIFESTS: Final = ROOT / "deploy/kubernetes/domain.yaml"
HOST: Final = "/host"
_WAIT_S: Final = 120.0
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass
class Image:
    """What a Dockerfile says about running its image."""

    user: str = "0:0"
    environ: dict[str, str] = field(default_factory=lambda: {"PATH": _PATH})
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)


@dataclass
class Container:
    """A container on a machine."""

    machine: Machine
    name: str
    command: list[str]
    environ: dict[str, str]
    user: str
    capabilities: list[str]
    may_gain_privileges: bool
    mounts: list[tuple[str, str, bool]]
    """The source, the target, and whether it is read-only."""
    group: int | None = None
    """A supplementary group."""
    health_check: list[str] = field(default_factory=list)

    def start(self, *, wait: bool = False) -> None:
        """Start it as a unit of its name. `wait`: until it has ended, with success."""
        lines = []
        for source, target, is_read_only in sorted(self.mounts, key=lambda mount: mount[1]):
            lines.append(f"mkdir -p {target}")  # so only a directory can be mounted, whose files can be replaced
            lines.append(f"mount --no-mtab --bind {'-o ro ' * is_read_only}{source} {target}")
        if all(target != "/run" for _, target, _ in self.mounts):
            lines.append("mount --no-mtab -o remount,bind,ro /run")
        lines += ["mount --no-mtab -o remount,bind,ro /", 'exec "$@"']
        unit = ["systemd-run", "--quiet", f"--unit={self.name}", *["--wait"] * wait]
        namespaces = ["unshare", "--mount", "--pid", "--fork", "--mount-proc"]
        script = f"{HOST}/{self.name}.sh"
        self.machine.write(script, "\n".join(lines))
        self.machine.run(*unit, *namespaces, "sh", "-e", script, *self._confined(), *self.command)

    def exec(self, *command: str, given: str = "", check: bool = True) -> str:
        """Run a command in it, as `docker exec` does; return what it printed."""
        inside = ["nsenter", "-t", self._first_process(), "-m", "-p", "--"]
        done = self.machine.run(*inside, *self._confined(), *command, given=given, check=check)
        return done.stdout + done.stderr

    def replace(self, path: str, text: str) -> None:
        """Replace a file of one of its mounts from outside, by renaming a new one, as editors and the kubelet do."""
        target, source = max((target, source) for source, target, _ in self.mounts if path.startswith(target))
        script = 'cp -p "$0" "$0.new"; cat > "$0.new"; mv "$0.new" "$0"'
        self.machine.run("sh", "-ec", script, source + path.removeprefix(target), given=text)

    def wait_healthy(self) -> None:
        """Wait until its health check succeeds."""

        def is_healthy() -> bool:
            return self.machine.run(*self._confined(), *self.health_check, check=False).returncode == 0

        until_blocking(is_healthy, lambda: self.machine.journal(self.name), _WAIT_S)

    def stop(self) -> None:
        """Send SIGTERM to its first process, and wait for its end."""
        self.machine.run("kill", self._first_process())
        self.machine.wait(self.name, "MainPID", "0", _WAIT_S)

    def _first_process(self) -> str:
        parent = self.machine.shown(self.name, "MainPID")
        assert parent != "0", self.machine.journal(self.name)
        return self.machine.run("cat", f"/proc/{parent}/task/{parent}/children").stdout.strip()

    def _confined(self) -> list[str]:
        uid, gid = self.user.split(":")
        bounds = ",".join(["-all", *(f"+{name.lower()}" for name in self.capabilities)])
        options = [f"--reuid={uid}", f"--regid={gid}", f"--groups={self.group or gid}", f"--bounding-set={bounds}"]
        variables = [f"{name}={value}" for name, value in self.environ.items()]
        return ["setpriv", *options, *["--no-new-privs"] * (not self.may_gain_privileges), "env", "-i", *variables]


def build_images(made: Machine, package: Path) -> dict[str, Image]:
    """Apply the last stage of each Dockerfile that the compose file builds; `package` stands for the build stage."""
    shutil.copy(package, made.share / "smtpraft.deb")
    shutil.copytree(ROOT / "deploy", made.share / "deploy")
    made.run("dpkg-deb", "--extract", "/mnt/smtpraft.deb", "/tmp/package")
    made.run("sh", "-ec", "cp -a /tmp/package/usr /; ln -s /usr/bin/python3 /usr/local/bin/python")
    images = {}
    for service in yaml.safe_load(COMPOSE.read_text())["services"].values():
        build = service["build"] if isinstance(service["build"], dict) else {"context": service["build"]}
        context = (COMPOSE.parent / build["context"]).resolve()
        images[_name(service)] = _build(made, context, build.get("dockerfile", "Dockerfile"))
    return images


def _name(container: Mapping[str, Any]) -> str:
    """Return the name of a container's image, without the registry."""
    return container["image"].partition("/")[2]


def _build(made: Machine, context: Path, dockerfile: str) -> Image:
    image = Image()
    stage = (context / dockerfile).read_text().replace("\\\n", "").rpartition("\nFROM ")[2]
    for instruction, rest in re.findall(r"^([A-Z]+) (.*)$", stage, re.MULTILINE):
        if instruction == "RUN" and not rest.startswith("apt-get"):
            made.run("sh", "-c", rest)
        elif instruction == "COPY" and not rest.startswith("--from"):
            *sources, target = rest.split()
            paths = [f"/mnt/{context.relative_to(ROOT)}/{name}{'.' * name.endswith('/')}" for name in sources]
            made.run("cp", "-r", *paths, target)
        elif instruction == "ENV":
            image.environ |= dict(pair.replace("$PATH", _PATH).split("=") for pair in rest.split())
        elif instruction == "USER":
            image.user = rest
        elif instruction == "ENTRYPOINT":
            image.entrypoint = json.loads(rest)
        elif instruction == "CMD":
            image.command = json.loads(rest)
    return image


def compose_up(made: Machine, images: Mapping[str, Image], variables: Mapping[str, str]) -> Iterator[Container]:
    """Start the services of the compose file. `variables` is the content of `.env`."""
    text = re.sub(r"\$\{(\w+)[^}]*\}", lambda found: variables[found[1]], COMPOSE.read_text())
    composed = yaml.safe_load(text)
    for name, service in composed["services"].items():
        if "profiles" in service and variables.get("COMPOSE_PROFILES") not in service["profiles"]:
            continue
        assert (service["network_mode"], service["read_only"], service["cap_drop"]) == ("host", True, ["ALL"])
        mounts = [(_empty_directory(made), target, False) for target in service["tmpfs"]]
        for source, target, is_read_only in map(_compose_volume, service["volumes"]):
            path = f"{HOST}/{source.lstrip('/')}"
            if source in composed["volumes"]:  # a new volume gets the content and the owner that the image has there
                made.run("sh", "-c", f"[ -e {path} ] || cp -a {target} {path} || mkdir {path}")
            mounts.append((path, target, is_read_only))
        image = images[_name(service)]
        container = Container(
            made,
            f"container-{name}",
            service.get("entrypoint") or [*image.entrypoint, *image.command],
            image.environ | service.get("environment", {}),
            image.user,
            service.get("cap_add", []),
            "no-new-privileges:true" not in service.get("security_opt", []),
            mounts,
            health_check=service.get("healthcheck", {}).get("test", [])[1:],
        )
        container.start()
        yield container


def _compose_volume(volume: str | dict[str, Any]) -> tuple[str, str, bool]:
    if isinstance(volume, dict):
        return volume["source"], volume["target"], volume.get("read_only", False)
    source, target, *options = volume.split(":")
    return source, target, options == ["ro"]


def kubectl_apply(
    made: Machine, images: Mapping[str, Image], fields: Mapping[str, str], commands: list[str]
) -> Iterator[Container]:
    """Start the pods that belong on this machine.

    `fields` has the values for `fieldRef`. `commands` are the kubectl commands that label machines, and create secrets
    and config maps from files below /mnt.
    """
    typed = [shlex.split(command, comments=True) for command in commands]
    labels = {words[-1] for words in typed if words[1] == "label" and fields["spec.nodeName"] in words}
    for document in yaml.safe_load_all(MANIFESTS.read_text()):
        pod = document["spec"].get("template", {}).get("spec")
        if pod is None or not {f"{key}={value}" for key, value in pod["nodeSelector"].items()} <= labels:
            continue
        group = pod["securityContext"].get("fsGroup")
        volumes = {volume["name"]: _pod_volume(made, volume, group, typed) for volume in pod["volumes"]}
        for claim in document["spec"].get("volumeClaimTemplates", []):
            volumes[claim["metadata"]["name"]] = _empty_directory(made)
        for spec in pod.get("initContainers", []):
            _pod_container(made, images[_name(spec)], spec, fields, volumes, group).start(wait=True)
        for spec in pod["containers"]:
            container = _pod_container(made, images[_name(spec)], spec, fields, volumes, group)
            container.start()
            yield container


def _pod_container(
    made: Machine,
    image: Image,
    spec: dict[str, Any],
    fields: Mapping[str, str],
    volumes: Mapping[str, str],
    group: int | None,
) -> Container:
    environ = dict(image.environ)
    for variable in spec.get("env", []):
        value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        environ[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda found: environ[found[1]], value)
    security = spec["securityContext"]
    assert not any("subPath" in each for each in spec["volumeMounts"]), "such a file does not follow its replacement"
    assert (security["readOnlyRootFilesystem"], security["capabilities"]["drop"]) == (True, ["ALL"])
    health_check = []
    if probe := spec.get("readinessProbe", {}).get("httpGet"):
        (port,) = (each["containerPort"] for each in spec["ports"] if each["name"] == probe["port"])
        url = f"http://{fields['status.podIP']}:{port}{probe['path']}"
        health_check = ["python", "-c", f"import urllib.request; urllib.request.urlopen({url!r})"]
    return Container(
        made,
        f"container-{spec['name']}",
        spec.get("command") or [*image.entrypoint, *image.command],
        environ,
        f"{security['runAsUser']}:0" if "runAsUser" in security else image.user,
        security["capabilities"].get("add", []),
        security["allowPrivilegeEscalation"],
        [(volumes[each["name"]], each["mountPath"], each.get("readOnly", False)) for each in spec["volumeMounts"]],
        group,
        health_check,
    )


def _pod_volume(made: Machine, volume: dict[str, Any], group: int | None, typed: list[list[str]]) -> str:
    """Create a volume; return its path."""
    if host_path := volume.get("hostPath"):
        path: str = HOST + host_path["path"]
        if host_path["type"] == "DirectoryOrCreate":
            made.run("mkdir", "-p", path)
        until_blocking(lambda: made.run("test", "-d", path, check=False).returncode == 0, path, _WAIT_S)
        return path
    path = _empty_directory(made)
    if "emptyDir" in volume:
        return path
    kind, source = ("secret", volume["secret"]) if "secret" in volume else ("configmap", volume["configMap"])
    name = source.get("secretName") or source["name"]
    (creation,) = (words for words in typed if words[1:3] == ["create", kind] and name in words)
    files = {}
    for word in (word.removeprefix("--from-file=") for word in creation if word.startswith("--from-file=")):
        key, _, given = word.rpartition("=")
        for file in made.run("find", f"/mnt/{given}", "-type", "f").stdout.split():
            files[key or Path(file).name] = file
    if "items" in source:
        files = {item["path"]: files[item["key"]] for item in source["items"]}
    for key, file in files.items():
        made.run("install", "-m", f"{source.get('defaultMode', 0o644):o}", "-g", str(group or 0), file, f"{path}/{key}")
    return path


def _empty_directory(made: Machine) -> str:
    return made.run("sh", "-ec", f"path=$(mktemp -d -p {HOST}); chmod 1777 $path; echo $path").stdout.strip()
