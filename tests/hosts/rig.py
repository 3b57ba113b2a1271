"""Hosts with a real systemd as PID 1: systemd-nspawn containers on one bridge, with IPv4, IPv6 and sshd.

A host's root is this machine's / under overlays in memory: an image with the packages, and the host's own disk.
Invariant: all of this runs in the namespaces that `__main__.py` has entered, so no mount or process outlives the run.
"""

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ROOT / "var/tools"
# Memory in the run's own mount namespace.
WORK = Path("/run/hosts")
CGROUP = Path("/sys/fs/cgroup")
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
WAIT_MAX_S = 120
DISK = "4g"
# The last part of each host's addresses. The operator's computer is also the host of Prometheus.
NUMBERS = {"monitor": 2, "core-1": 11, "core-2": 12, "core-3": 13, "core-4": 14, "relay-fra": 21, "fra-1": 31,
           "ams-1": 32, "ber-1": 33, "ber-2": 34, "single": 41}
IPV6_ONLY = {"ams-1"}
AUTHORITIES = ["core-1", "core-2"]

# Turns a copy of this machine into a server that runs only systemd, its journal and sshd.
BARE = r"""
tar -C /tmp/tools -c --exclude='*.deb' . | tar -C / -x --keep-directory-symlink --skip-old-files
rm -rf /etc/systemd/system/* /etc/dpkg/dpkg.cfg.d/* /usr/sbin/policy-rc.d /var/lib/man-db/auto-update /etc/fstab \
    /var/lib/systemd/credential.secret /var/lib/dbus/machine-id /etc/ssh/* /root/.ssh /root/.bashrc /root/.profile \
    /root/.config /var/log/journal /etc/resolv.conf /etc/environment /var/lib/apt/lists/* /etc/apt/apt.conf.d/*
: >/etc/machine-id
printf 'u sshd - - /run/sshd\nu prometheus\n' | systemd-sysusers -
chown -R prometheus: /var/lib/prometheus
mkdir -p -m 700 /root/.ssh /var/log/journal
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
printf 'StrictHostKeyChecking accept-new\nKexAlgorithms curve25519-sha256\nLogLevel error\n' >/root/.ssh/config
printf 'Include /etc/ssh/*.conf\nSubsystem sftp internal-sftp\nPasswordAuthentication no\n' >/etc/ssh/sshd_config
usermod -p '*' root
echo 'multi on' >/etc/host.conf
systemctl enable ssh.service
systemctl set-default multi-user.target
systemctl mask console-getty.service systemd-logind.service systemd-tmpfiles-clean.timer ldconfig.service \
    systemd-journal-catalog-update.service systemd-firstboot.service
mkdir -p /etc/systemd/system-preset && echo 'disable *' >/etc/systemd/system-preset/00.preset
printf 'enable ssh.service\n' >/etc/systemd/system-preset/0.preset
"""


class Failure(Exception):
    """A drill has failed."""


def check(condition, message):
    if not condition:
        raise Failure(message)


def run(*command, may_fail=False, timeout=WAIT_MAX_S, **options):
    """Returns the output of a command; with `may_fail`, None if it fails."""
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)
    if done.returncode and may_fail:
        return None
    check(done.returncode == 0, f"`{command[-1]}` ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what, probe, limit_s=WAIT_MAX_S):
    """Repeats `probe` until it returns something true and raises no failure."""
    end, last = time.monotonic() + limit_s, ""
    while time.monotonic() < end:
        try:
            if result := probe():
                return result
        except (Failure, OSError) as error:
            last = f": {error}"
        time.sleep(0.3)
    raise Failure(f"not within {limit_s} s: {what}{last}")


def addresses(name):
    number = NUMBERS[name]
    return [f"192.0.2.{number}"] * (name not in IPV6_ONLY) + [f"2001:db8::{number}"]


def mount_layers(directory, lower):
    """Mounts `directory/upper` over the layers, at `directory/root`."""
    for name in ("upper", "work", "root"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    layers = f"lowerdir={':'.join(map(str, lower))},upperdir={directory}/upper,workdir={directory}/work"
    run("mount", "-t", "overlay", "-o", layers, "overlay", directory / "root")
    return directory / "root"


def image(name, lower, script, files):
    """Runs a script over the layers, with `files` at /tmp/tools. Returns the layers of the result."""
    root = mount_layers(WORK / name, lower)
    (root / "tmp/tools").mkdir(exist_ok=True)
    mounts = f"mount --bind {files} {root}/tmp/tools; mount --bind /dev {root}/dev; mount -t proc proc {root}/proc"
    run("unshare", "--mount", "sh", "-ec", f'{mounts}; exec chroot {root} sh -ec "$0"', script, env={"PATH": PATH})
    run("umount", root)
    return [WORK / name / "upper", *lower]


def network():
    """Creates the bridge. The rig has addresses on it, for visitors."""
    run("ip", "-batch", "-", input="""link set lo up
        link add name lan up address 02:00:00:00:00:01 type bridge mcast_snooping 0
        address add 192.0.2.1/24 dev lan
        address add 2001:db8::1/64 dev lan nodad""")


class Host:
    """A host with an empty disk over an image. It is off until `power_on`."""

    def __init__(self, name, layers):
        self.name, self.directory, self.nspawn, self.pid = name, WORK / "disks" / name, None, None
        # Variables of all commands and of Cinnabar's units: libfaketime.
        self.environment = {}
        self.directory.mkdir(parents=True, exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", f"size={DISK},mode=755", "tmpfs", self.directory)
        self.root = mount_layers(self.directory, layers)
        names = [f"{address} {host}.example.com {host}" for host in NUMBERS for address in addresses(host)]
        names += [f"{address} keys.example.com" for host in AUTHORITIES for address in addresses(host)]
        self.write("/etc/hosts", "\n".join(["127.0.0.1 localhost", "::1 localhost", *names, ""]))
        self.write("/etc/hostname", f"{name}\n")
        # The core prefers IPv4 and the others IPv6, so that both are used.
        self.write("/etc/gai.conf", "precedence ::ffff:0:0/96 100\n" * name.startswith("core"))
        key = self.file("/etc/ssh/ssh_host_ecdsa_key")
        run("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", key)

    def file(self, path):
        """A file on the host's disk; relative paths are in root's home."""
        return self.root / (Path("/root") / path).relative_to("/")

    def write(self, path, text):
        self.file(path).parent.mkdir(parents=True, exist_ok=True)
        self.file(path).write_text(text)

    def power_on(self):
        name, number = self.name, NUMBERS[self.name]
        run("ip", "netns", "add", name)
        run("ip", "link", "add", "name", name, "up", "master", "lan", "type", "veth", "peer", "name", "eth0",
            "address", f"02:00:00:00:00:{number:02}", "netns", name)
        lines = [f"address add {at}/{'64 nodad' if ':' in at else 24} dev eth0" for at in addresses(name)]
        run("ip", "-netns", name, "-batch", "-", input="\n".join([*lines, "link set eth0 up", "link set lo up"]))
        (CGROUP / name).mkdir()
        command = ["systemd-nspawn", "--quiet", "--boot", "--register=no", "--keep-unit", "--console=passive",
                   f"--directory={self.root}", f"--machine={name}", f"--network-namespace-path=/run/netns/{name}",
                   "--resolv-conf=off", "--timezone=off", "--link-journal=no", "--capability=CAP_IPC_LOCK"]
        enter = f'echo $$ >{CGROUP / name}/cgroup.procs; exec "$@"'
        with open(WORK / f"{name}.nspawn.log", "a") as log:
            self.nspawn = subprocess.Popen(["sh", "-ec", enter, "sh", *command], stdin=subprocess.DEVNULL, stdout=log,
                                           stderr=log, env={"PATH": PATH}, start_new_session=True)
        return self

    def await_boot(self):
        """Waits until sshd runs. Units that wait for other hosts may still be starting."""
        def init():
            check(self.nspawn.poll() is None, (WORK / f"{self.name}.nspawn.log").read_text())
            return (CGROUP / self.name / "payload/init.scope/cgroup.procs").read_text().split()

        self.pid = min(map(int, wait_for(f"systemd on {self.name}", init, 30)))
        wait_for(f"sshd on {self.name}", lambda: self.run("systemctl is-active ssh"))
        return self

    def shut_down(self):
        os.kill(self.pid, signal.SIGRTMIN + 4)
        self.nspawn.wait(WAIT_MAX_S)
        self.cut_power()

    def cut_power(self):
        """The link goes first: no peer receives the end of a connection."""
        if not self.nspawn:
            return
        run("ip", "link", "delete", "dev", self.name)
        remove_cgroup(CGROUP / self.name)
        self.nspawn.wait()
        run("ip", "netns", "delete", self.name)
        run("umount", "--lazy", f"/run/systemd/nspawn/propagate/{self.name}", may_fail=True)
        self.nspawn = self.pid = None

    def destroy(self):
        self.cut_power()
        run("umount", "--recursive", "--lazy", self.directory)

    def leave_free(self, size):
        """Shrinks the disk until so many bytes are free; None restores its size."""
        size = DISK if size is None else shutil.disk_usage(self.directory).used + size
        run("mount", "-o", f"remount,size={size}", self.directory)

    def command(self, script):
        """The command line that runs a script on the host, as root in its home."""
        variables = {"PATH": PATH, "HOME": "/root", "TERM": "dumb", **self.environment}
        return ["nsenter", "--all", "--target", str(self.pid), "env", "-i", "-C", "/root",
                *(f"{name}={value}" for name, value in variables.items()), "bash", "-eo", "pipefail", "-c", script]

    def run(self, script, **options):
        return run(*self.command(script), **options)

    def show(self, unit, name):
        return self.run(f"systemctl show --value --property {name} {unit}").strip()

    def units(self):
        """Cinnabar's running services."""
        listed = self.run("systemctl list-units --plain --no-legend --state running 'cinnabar-*.service'")
        return [line.split()[0].removesuffix(".service") for line in listed.splitlines()]

    def journal(self, *options):
        return run("journalctl", "--no-pager", "-o", "short-precise", "-D", self.file("/var/log/journal"), *options,
                   may_fail=True) or ""

    def clock(self, days):
        """The variables with which libfaketime shows a program a later day."""
        library = next(self.file("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")).relative_to(self.root)
        return {"LD_PRELOAD": f"/{library}", "FAKETIME": f"+{days}d", "FAKETIME_DONT_FAKE_MONOTONIC": 1}

    def set_clock(self, days):
        """Moves the clock of later commands, of logins, and of Cinnabar's units when they next start."""
        self.environment = self.clock(days)
        variables = " ".join(f"{name}={value}" for name, value in self.environment.items())
        self.write("/etc/systemd/system/cinnabar-.service.d/clock.conf", f"[Service]\nEnvironment={variables}\n")
        self.write("/etc/ssh/clock.conf", f"SetEnv {variables}\n")
        if self.pid:
            self.run("systemctl daemon-reload; systemctl restart ssh")


def remove_cgroup(path):
    """Ends all processes below a control group that this run has created, and removes it."""
    (path / "cgroup.kill").write_text("1")
    wait_for(f"the end of {path.name}", lambda: "populated 0" in (path / "cgroup.events").read_text(), 30)
    for directory, _, _ in os.walk(path, topdown=False):
        os.rmdir(directory)
