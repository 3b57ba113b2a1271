"""Start, memory and first copy of an edge node and of the authority, with many certificates in the store.

    python3 tools/bench/certificates.py PROGRAMS [--baseline PROGRAMS] [--certificates N] [--out FILE]

PROGRAMS is a directory with cinnabar, cinnabar-authority and cinnabar-issuer. Each build gets its own voter, which
cinnabar-fixtures fills (tools/fixtures/src/bulk.rs). The builds run one after the other, with default settings.

- First copy: time until an empty edge node signs under the last certificate. The authority keeps no copy on disk, so
  its figure is that of its first start after the store was filled.
- Start: time until a process is ready again after a stop.
- Memory: resident memory after that start, once the process is idle. An edge node has verified every record by then.
"""

import argparse
import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

WAIT_MAX_S = 600
# Largest permitted ratio to the baseline.
REQUIRED = 0.5
# A process is idle if it uses less than this share of a processor for a second.
IDLE_SHARE = 0.1
CERTIFICATES_PER_ZONE = 1000
DATA_CENTERS = [("fra", "DE", "WEUR"), ("cdg", "FR", "WEUR"), ("iad", "US", "ENAM")]


def wait_for(what, is_done):
    deadline = time.monotonic() + WAIT_MAX_S
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {WAIT_MAX_S} s for {what}")
        time.sleep(0.01)


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


def inventory(machines):
    places = "".join(
        f'[[data_center]]\nid = "{name}"\ncountry = "{country}"\nattributes = {{ region = ["{region}"] }}\n'
        for name, country, region in DATA_CENTERS
    )
    return places + "".join(f'[[machine]]\nid = "{name}"\ndata_center = "{name[:3]}"\n' for name in machines)


class Process:
    """A server that runs until the end of a `with`. `ready_s` is the time until it answered `probe` with 200."""

    def __init__(self, command, log, admin=None, probe="/readyz", **options):
        self.command, self.log, self.admin, self.probe, self.options = command, log, admin, probe, options

    def __enter__(self):
        self.began = time.monotonic()
        with open(self.log, "a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.child = subprocess.Popen(self.command, **streams, **self.options)
        try:
            wait_for(self.log.stem, lambda: self.admin is None or self.answers())
        except BaseException:
            self.__exit__()
            raise
        self.ready_s = time.monotonic() - self.began
        return self

    def __exit__(self, *_):
        self.child.terminate()
        try:
            self.child.wait(WAIT_MAX_S)
        finally:
            self.child.kill()

    def answers(self):
        if self.child.poll() is not None:
            raise RuntimeError(f"{self.log.stem} exited:\n{self.log.read_text()[-2000:]}")
        with contextlib.closing(http.client.HTTPConnection(self.admin, timeout=WAIT_MAX_S)) as connection:
            try:
                connection.request("GET", self.probe)
                return connection.getresponse().status == 200
            except (OSError, http.client.HTTPException):
                return False

    def processor_s(self):
        fields = Path(f"/proc/{self.child.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def is_idle(self):
        before = self.processor_s()
        time.sleep(1)
        return self.processor_s() - before < IDLE_SHARE

    def figures(self, first):
        wait_for(f"{self.log.stem} to become idle", self.is_idle)
        status = dict(line.split(":", 1) for line in Path(f"/proc/{self.child.pid}/status").read_text().splitlines())
        if "is refused" in self.log.read_text() or "failed verification" in self.log.read_text():
            raise RuntimeError(f"{self.log.stem} refused a record:\n{self.log.read_text()[-2000:]}")
        return {
            "first_copy_s": first.ready_s,
            "start_s": self.ready_s,
            "memory_mib": int(status["VmRSS"].split()[0]) / 1024,
            "processor_until_idle_s": self.processor_s(),
        }


class System:
    """One voter, the authority and an edge node of one build."""

    def __init__(self, programs, directory, addresses=free_addresses):
        self.programs, self.dir = programs, directory
        self.store, self.members, self.customers, self.copy, self.signer, *admins = addresses(8)
        self.admins = dict(zip(["voter", "authority", "edge"], admins))
        self.passphrase = ["--passphrase-file", self.write("passphrase", "a passphrase for a benchmark")]
        self.run("cinnabar", "pki", "init", "--cluster", "bench", "--out", directory / "ca")
        for role in ["voter", "authority", "operator"]:
            names = ["--role", role, "--name", role, "--ip", "127.0.0.1"]
            self.run("cinnabar", "pki", "issue", *names, "--ca", directory / "ca", "--out", directory / "ca" / role)
        keys = ["--dir", directory / "keys", "--ca", directory / "ca", *self.passphrase]
        self.run("cinnabar-issuer", "init", "--demo", "--cluster", "bench", *keys)
        self.operator = [f"--{name}={path}" for name, path in self.credentials("operator").items()]
        self.configure()

    def credentials(self, role):
        return {"ca": self.dir / "ca/ca.pem", "cert": self.dir / f"ca/{role}.pem", "key": self.dir / f"ca/{role}.key"}

    def configure(self):
        at = self.dir

        def tls(role):
            return "[tls]\n" + "".join(f'{name} = "{path}"\n' for name, path in self.credentials(role).items())

        def common(name, listen, data):
            return (
                f'cluster = "bench"\nlisten = "{listen}"\nadmin_listen = "{self.admins[name]}"\n'
                f'data_dir = "{at}/{data}"\n'
            )

        self.write("voter.toml", common("voter", self.store, "voter") + tls("voter"))
        self.write("issuer.toml", f'data_dir = "{at}/keys/issuer"\nsocket = "{at}/issuer.sock"\n')
        self.write(
            "authority.toml",
            f'{common("authority", self.members, "keys/serve")}voters = ["{self.store}"]\ncanaries = false\n'
            f'inventory = "{self.write("inventory.toml", inventory(["fra-1"]))}"\n{tls("authority")}'
            f'[issuer]\nsocket = "{at}/issuer.sock"\n[customers]\nlisten = "{self.customers}"\n'
            f'cert = "{at}/ca/voter.pem"\nkey = "{at}/ca/voter.key"\n',
        )
        self.write(
            "edge.toml",
            f'[replica]\n{common("edge", self.copy, "edge")}upstreams = ["{self.store}"]\n'
            f'tls = {{ ca = "{at}/edge-ca.pem", cert = "{at}/edge.pem", key = "{at}/edge.key" }}\n'
            f'[signer]\nlisten = "{self.signer}"\n[local]\nsocket = "{at}/sign.sock"\n'
            f'[authority]\naddress = "{self.members}"\n[machine]\nsealing_key = "{at}/sealing.key"\n',
        )

    def write(self, name, text):
        path = self.dir / name
        path.touch(0o600)
        path.write_text(text)
        return path

    def run(self, program, *arguments):
        done = subprocess.run([self.programs / program, *arguments], capture_output=True, text=True)
        if done.returncode != 0:
            raise RuntimeError(f"{program} {arguments[0]}: {done.stderr}")
        return done.stdout

    def start(self, name, **options):
        command = [self.programs / "cinnabar", name]
        if name in ("authority", "issuer"):
            command = [self.programs / f"cinnabar-{name}", "serve", *self.passphrase]
        command += ["--config", self.dir / f"{name}.toml"]
        return Process(command, self.dir / f"{name}.log", self.admins.get(name), **options)

    def fill(self, fixtures, certificates, other_machines=("cdg-1", "iad-1")):
        others = self.write("others.toml", inventory(other_machines))
        keys = ["--dir", self.dir / "keys/serve", *self.passphrase, "--tls", self.dir / "ca/authority"]
        sizes = ["--certificates", str(certificates), "--per-zone", str(CERTIFICATES_PER_ZONE)]
        self.run(fixtures, "bulk", *keys, "--inventory", others, "--voters", self.store, *sizes)

    def enrol(self):
        self.run("cinnabar-issuer", "unseal", "--dir", self.dir / "keys", *self.passphrase)
        operator = ["--authority", self.members, *self.operator, "-o", "json"]
        token = json.loads(self.run("cinnabar", "machine", "token", "fra-1", *operator))["token"]
        files = ["--config", self.dir / "edge.toml", "--token-file", self.write("token", token)]
        authority = ["--authority", f"https://{self.customers}", "--ca", self.dir / "ca/ca.pem"]
        self.run("cinnabar", "edge", "enrol", *files, *authority)

    def signs(self, number):
        name = f"w{number}.bulk-{number // CERTIFICATES_PER_ZONE}.example"
        command = [self.programs / "cinnabar", "sign", name, "--edge-socket", self.dir / "sign.sock"]
        command += ["--scheme", "rsa_pss_rsae_sha256", "--out", self.dir / f"signature-{number}"]
        return subprocess.run(command, input=b"handshake", capture_output=True).returncode == 0


def measure(programs, fixtures, certificates):
    def progress(step):
        print(f"certificates: {programs}: {step}", file=sys.stderr, flush=True)

    with contextlib.ExitStack() as stack:
        system = System(programs, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        voter = stack.enter_context(system.start("voter", probe="/livez"))
        system.run("cinnabar", "cluster", "init", system.store, "--server", system.store, *system.operator)
        stack.enter_context(system.start("issuer"))
        with system.start("authority"):
            system.enrol()
        progress("filling the store")
        system.fill(fixtures, certificates)
        wait_for("the voter to become idle", voter.is_idle)
        progress("authority")
        with system.start("authority") as first:
            pass
        figures = {"authority": stack.enter_context(system.start("authority")).figures(first)}
        progress("edge node")
        with system.start("edge") as first:
            wait_for("a signature under the last certificate", lambda: system.signs(certificates - 1))
            # A node that replays the log is ready at the first signed head, before it has the certificates.
            first.ready_s = time.monotonic() - first.began
        with system.start("edge") as edge:
            wait_for("a signature under the first certificate", lambda: system.signs(0))
            return figures | {"edge": edge.figures(first)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path)
    parser.add_argument("--baseline", type=Path, help="the programs of another build")
    parser.add_argument("--certificates", type=int, default=200_000)
    parser.add_argument("--fixtures", type=Path, help="cinnabar-fixtures, if it is not among the programs")
    parser.add_argument("--out", type=Path, help="file for the rows as JSON")
    options = parser.parse_args()
    fixtures = (options.fixtures or options.programs / "cinnabar-fixtures").resolve()
    ours = measure(options.programs.resolve(), fixtures, options.certificates)
    baseline = options.baseline and measure(options.baseline.resolve(), fixtures, options.certificates)
    rows = []
    title = f"{options.certificates:,} certificates"
    print(f"{title:34} this build" + ("   baseline  ratio" if baseline else ""))
    for process, figures in ours.items():
        for name, value in figures.items():
            row = {"process": process, "figure": name, "certificates": options.certificates, "value": value}
            line = f"{process:10}{name:24}{value:11.2f}"
            if baseline:
                row |= {"baseline": baseline[process][name], "ratio": value / baseline[process][name]}
                line += f"{row['baseline']:11.2f}{row['ratio']:7.2f}"
            if baseline and name != "processor_until_idle_s":
                row |= {"required": REQUIRED, "met": row["ratio"] <= REQUIRED}
                line += f"  {REQUIRED}: {'met' if row['met'] else 'MISSED'}"
            print(line)
            rows.append(row)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(json.dumps(rows, indent=2) + "\n")


if __name__ == "__main__":
    main()
