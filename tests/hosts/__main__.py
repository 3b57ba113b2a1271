"""Drills on hosts with a real systemd, by the commands that the pages print (docs/testing.md#hosts).

Needs root on Debian or Ubuntu; otherwise it prints SKIPPED, which is not a pass.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

import drills
import rig
from system import System

NAMESPACES = ["unshare", "--mount-proc", "--net", "--pid", "--cgroup", "--kill-child"]
LOGS = rig.ROOT / "var/hosts"


def cgroup_root():
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return next((Path(fields[1]) for fields in mounts if fields[2] == "cgroup2"), None)


def obstacle():
    """The reason why no hosts can run on this machine."""
    if os.getuid() != 0:
        return "not root"
    for tool in ("systemd-nspawn", "journalctl", "dpkg-shlibdeps", "unshare", "nsenter", "ip", "curl", "openssl"):
        if not shutil.which(tool):
            return f"{tool} is missing"
    if Path("/etc/cinnabar").exists() or Path("/usr/bin/cinnabar").exists():
        return "Cinnabar is installed on this machine"
    if not (rig.TOOLS / "hosts").is_dir() or not (rig.TOOLS / "chroot").is_dir():
        return "Debian's packages of sshd, libfaketime, Prometheus, nginx and HAProxy are missing"
    if any(os.path.ismount(path) for path in ("/usr", "/var")):
        return "/usr or /var is a separate file system"
    if not cgroup_root() or not os.access(cgroup_root(), os.W_OK):
        return "no control groups of version 2 can be created"
    with tempfile.TemporaryDirectory() as at:
        trial = f"""mount -t tmpfs tmpfs {at}; cd {at}; mkdir upper work root; ip link add type bridge
            ip link add type veth; mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root"""
        if rig.run(*NAMESPACES, "sh", "-ec", trial, may_fail=True) is None:
            return "no namespaces, bridge or overlay of / can be created"
    return None


def outside(name):
    """Runs this program again in new namespaces and a new control group, and removes the group."""
    if reason := obstacle():
        print(f"SKIPPED {name}: {reason}. This is not a pass.", file=sys.stderr)
        return 0
    own = next(line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::"))
    group = cgroup_root() / own / f"cinnabar-hosts-{os.getpid()}"
    group.mkdir()
    try:
        enter = ["sh", "-ec", f'echo $$ >"{group}/cgroup.procs"; exec "$@"', "sh"]
        return subprocess.call([*enter, *NAMESPACES, sys.executable, "-B", *sys.argv], stdin=subprocess.DEVNULL)
    finally:
        rig.remove_cgroup(group)


def inside(options):
    rig.run("sh", "-ec", """mount -t tmpfs -o mode=755 tmpfs /run; umount --recursive --lazy /sys
        mount -t sysfs sysfs /sys; mount -t cgroup2 cgroup2 /sys/fs/cgroup""")
    rig.WORK.mkdir()
    rig.network()
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    system, rows, began = System(options.binary, LOGS), [], time.monotonic()
    chosen = drills.select(options.drills, options.short)
    try:
        for name, drill in chosen:
            print(f"=== {name}", flush=True)
            rows.append([name, time.monotonic(), "FAILED"])
            try:
                rows[-1][2] = drill(system)
            finally:
                rows[-1][1] = time.monotonic() - rows[-1][1]
        if not options.drills and not options.short:
            left = [block for page in system.pages for block in page.left()]
            rig.check(not left, f"no drill runs these blocks of commands: {left}")
    except Exception as error:
        print(f"FAILED: {error}" if isinstance(error, rig.Failure) else traceback.format_exc())
        print(f"the commands and the hosts' journals are in {LOGS}", flush=True)
        return 1
    finally:
        for host in system.hosts.values():
            (LOGS / f"{host.name}.log").write_text(host.journal())
        print(f"\n{'drill':16} seconds  result")
        for name, seconds, result in [*rows, ("total", time.monotonic() - began, "")]:
            print(f"{name:16} {seconds:7.0f}  {result}".rstrip(), flush=True)
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="cinnabar, with the other programs next to it")
    parser.add_argument("drills", nargs="*", help=f"only these of: {' '.join(drills.ALL)}")
    parser.add_argument("--short", action="store_true", help="only the drills of the short form")
    options = parser.parse_intermixed_args()
    if unknown := set(options.drills) - set(drills.ALL):
        parser.error(f"no drill is named {unknown.pop()}: choose from {' '.join(drills.ALL)}")
    os.environ["PATH"] = rig.PATH
    os.umask(0o022)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if os.getpid() == 1:
        return inside(options)
    return outside("test-packages" if options.drills == ["packages"] else "test-hosts")


if __name__ == "__main__":
    sys.exit(main())
