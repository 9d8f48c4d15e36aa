"""Machines with an earlier package get this one. Then they go back, or get Debian 13 from a mirror on their disk.

The earlier packages have no compiled modules, which would take minutes to build.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from smtpraft.cluster.base.level import LEVEL
from tests.manual import prose, to_type
from tests.rig.cluster.previous import RELEASES, unpack
from tests.rig.debian_releases import root_of, upgradable_root
from tests.rig.waiting import until_blocking

from .conftest import plain_package
from .machine import Machine, machine
from .rack import DOMAIN, Rack, rack, set_options
from .steady_mail import SteadyMail

pytestmark = [pytest.mark.ops, pytest.mark.serial, pytest.mark.timeout(1800)]

PREVIOUS: Final = "6f1245e8"  # the last release with DynamicUser=
LATEST: Final = [*RELEASES][-1]
OPERATIONS: Final = "operations.md"
INSTALL: Final = "apt-get install -y ./smtpraft_*.deb\n"
PRIVATE_DISK: Final = """\
mkdir -m 700 /mnt/disk
echo /mnt/disk /var/lib/private none bind >> /etc/fstab
systemctl daemon-reload
mount /var/lib/private
"""


def hand_over(package: Path, to: Machine) -> None:
    """Make `package` the only one in root's home directory."""
    shutil.copy(package, to.share)
    to.type(f"rm -f *.deb; mv /mnt/{package.name} .")


@contextmanager
def installed(directory: Path, root: Path, package: Path) -> Iterator[Machine]:
    """Yield a machine that has the package, switched off."""
    directory.mkdir()
    with machine(directory, root) as made:
        hand_over(package, made)
        made.type(INSTALL)
        made.switch_off()
        yield made


def reboot(made: Machine) -> None:
    made.switch_off()
    made.switch_on()


def status_of(made: Rack, number: int) -> dict[str, Any]:
    return json.loads(made.type(number, "smtpraft status -w json"))[0]["status"]


def is_missed(made: Rack, node: str) -> bool:
    """True if all machines have noticed that `node` is gone. Until then they refuse to replace it."""
    return not any(status_of(made, number)["peers"][node]["reachable"] for number in made.machines)


def upgrade_smtpraft(made: Rack, mail: SteadyMail, package: Path) -> None:
    """All machines get the package first, and restart later. The second loses power before its package is set up."""
    _hold, check, restart, _finish = to_type(OPERATIONS, "Upgrade")
    for number in (1, 2, 3):
        hand_over(package, made[number])
    for number in (1, 3):
        unit = f"smtpraft@node-{number}"
        before = made[number].shown(unit, "MainPID")
        made.type(number, f"{INSTALL}{check}systemctl reload {unit}")  # there is no /bin/kill
        mail.wait_more("acknowledged", 10, f"10.0.0.{number}")
        assert made[number].shown(unit, "MainPID") == before
    made.type(2, "dpkg --unpack smtpraft_*.deb")
    reboot(made[2])
    mail.wait_more("acknowledged", 10, "10.0.0.2")
    made.type(2, "dpkg --configure -a; smtpraft check quorum --wait 120")
    for number in (1, 3):
        made.type(number, restart)
        mail.wait_more("acknowledged", 10, f"10.0.0.{number}")
    for number in (1, 2, 3):
        process = made[number].shown(f"smtpraft@node-{number}", "MainPID")
        user = made.type(
            number, f"stat -c %u /proc/{process} /var/lib/smtpraft/; grep ^smtpraft: /etc/passwd | cut -d: -f3"
        )
        assert len(set(user.split())) == 1, user


def upgrade_debian(made: Rack, mail: SteadyMail, package: Path) -> None:
    upgrade, check = to_type(OPERATIONS, "Upgrade Debian")
    for number in (1, 2, 3):
        hand_over(package, made[number])
        made.type(number, "sed -i s/bookworm/trixie/ /etc/apt/sources.list")
        made[number].run("bash", "-ec", f"cd; export DEBIAN_FRONTEND=noninteractive\n{upgrade}", limit_s=600)
        reboot(made[number])
        assert made.type(number, f"cat /etc/debian_version\n{check}").startswith("13.")
        mail.wait_more("acknowledged", 10, f"10.0.0.{number}")


def test_a_cluster_moves_to_this_release_and_debian_13_under_load(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, package: Path, package_13: Path
) -> None:
    """Then a new machine with Debian 13 replaces one. The third machine has its data on a disk at /var/lib/private."""
    source = unpack(PREVIOUS, tmp_path_factory.mktemp("previous"))
    previous = plain_package("SMTPRAFT_DEB_PREVIOUS", source, source / "dist")
    with (
        installed(tmp_path / "old", upgradable_root(), previous) as old,
        installed(tmp_path / "new", root_of(13), package_13) as new,
        rack(tmp_path, old) as made,
    ):
        mail = SteadyMail(tmp_path, made.stack, pause_s=0.5)
        made.type(3, PRIVATE_DISK)
        made.init_and_join(f"{DOMAIN} {set_options({})}")
        upgrade_smtpraft(made, mail, package)
        upgrade_debian(made, mail, package_13)
        assert (made[3].share / "disk/smtpraft/node-3/identity.json").exists()

        made.machines.pop(2).switch_off()
        until_blocking(lambda: is_missed(made, "node-2"), "the others notice the power cut")
        (tmp_path / "lost").mkdir()
        made.image, made.directory = new, tmp_path / "lost"
        for block in to_type(OPERATIONS, "Replace a node"):
            made.type_block(block)
        mail.wait_more("acknowledged", 10, "10.0.0.2")
        mail.wait_more("delivered", 10, "10.0.0.2")
        reboot(made[2])
        mail.wait_more("acknowledged", 10, "10.0.0.2")
        mail.finish()
        print(f"{len(mail.lines('acknowledged'))} messages were acknowledged")


def replace_packages(made: Rack, mail: SteadyMail, package: Path, install: str) -> None:
    """Install `package` and its `sendmail` on one machine after the other. `install` has FILES for their paths."""
    _hold, check, restart, _finish = to_type(OPERATIONS, "Upgrade")
    (sendmail,) = package.parent.glob("smtpraft-sendmail_*.deb")
    files = f"/mnt/{package.name} /mnt/{sendmail.name}"
    for number in (1, 2, 3):
        for each in (package, sendmail):
            shutil.copy(each, made[number].share)
        made.type(number, f"{install.replace('FILES', files)} --yes\n{check}{restart}")
        assert status_of(made, number)["version"] in package.name
        made.type(number, "echo hello | /usr/sbin/sendmail ann@example.org")
        mail.wait_more("acknowledged", 10, f"10.0.0.{number}")
        mail.wait_more("delivered", 10, f"10.0.0.{number}")


def test_the_packages_go_back_while_the_level_is_held(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, package: Path
) -> None:
    source = unpack(LATEST, tmp_path_factory.mktemp("latest"))
    latest = plain_package("SMTPRAFT_DEB_LATEST", source, source / "dist")
    hold, _check, _restart, finish = to_type(OPERATIONS, "Upgrade")
    (go_back,) = re.findall(r"`(apt-get install --allow-downgrades .*?)`", prose(OPERATIONS))
    with installed(tmp_path / "old", upgradable_root(), latest) as old, rack(tmp_path, old) as made:
        mail = SteadyMail(tmp_path, made.stack, pause_s=0.5)
        made.init_and_join(f"{DOMAIN} {set_options({})}")
        made.type_block(hold)
        upgrade = (package, "apt-get install FILES")
        for step in (upgrade, (latest, go_back), upgrade):
            replace_packages(made, mail, *step)
            assert status_of(made, 1)["level"] == RELEASES[LATEST]
        made.type_block(finish)
        until_blocking(lambda: status_of(made, 1)["level"] == LEVEL, "the level rises")
        mail.finish()
