"""The system of docs/production.md on the rig's hosts, with visitors and a customer."""

import contextlib
import itertools
import json
import os
import shutil
import socket
import ssl
import threading
import time
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import rig
from printed import Page, Terminal
from rig import check, wait_for

CORE = ["core-1", "core-2", "core-3"]
# The first holds the keys. The second has only IPv6, and requests every signature from the first.
MACHINES = ["fra-1", "ams-1"]
SITE = "www.shop.example"
POLICY = "country: DE"
PROGRAMS = ["cinnabar", "cinnabar-authority", "cinnabar-issuer", "cinnabar-terminator", "cinnabar-keyserver",
            "libremote_cinnabar.so"]
# Ports of `admin_listen` by unit.
ADMIN = {"cinnabar-voter": 7411, "cinnabar-authority": 7501, "cinnabar-edge": 7602, "cinnabar-terminate": 7471}


def in_parallel(action, items):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(action, items))


class System:
    """Hosts by name, the pages, and the operator's terminal on the host `monitor`."""

    def __init__(self, binary, logs):
        self.hosts, self.logs, self.days, self.names = {}, logs, 0, itertools.count()
        self.pages = [Page(f"docs/{name}.md") for name in ("production", "disaster-recovery", "upgrading")]
        self.production, self.recovery, self.upgrading = self.pages
        self.machines, self.images = list(MACHINES), {}
        # A build may replace the programs during the run.
        self.programs = rig.WORK / "programs"
        self.programs.mkdir()
        for name in PROGRAMS:
            check((binary.parent / name).exists(), f"{binary.parent / name} is missing: run `make build`")
            shutil.copy(binary.parent / name, self.programs)

    def packages(self, revision):
        """The directory with the packages of this revision."""
        out = rig.WORK / f"packages/{revision}"
        if not out.exists():
            variables = {"REVISION": str(revision), "DPKG_DEB_COMPRESSOR_TYPE": "none", "TMPDIR": str(rig.WORK)}
            rig.run(rig.ROOT / "scripts/packages", self.programs / "cinnabar", out, env=os.environ | variables,
                    timeout=600)
        return out

    def image(self, name):
        """The layers of `bare`, or of the image in which this package is installed."""
        if name not in self.images:
            if name == "bare":
                self.images[name] = rig.image(name, ["/"], rig.BARE, rig.TOOLS / "hosts")
            else:
                lower = self.image("bare" if name == "cinnabar" else "cinnabar")
                self.images[name] = rig.image(name, lower, f"dpkg --install /tmp/tools/{name}_*", self.packages(1))
        return self.images[name]

    def add(self, *names, image=None):
        """Boots empty hosts that have the packages. Hosts with these names are destroyed first."""
        for name in names:
            if name in self.hosts:
                self.hosts.pop(name).destroy()
            package = "cinnabar-authority" if name in ("monitor", *rig.AUTHORITIES) else "cinnabar"
            self.hosts[name] = rig.Host(name, self.image(image or package))
            if self.days:
                self.hosts[name].set_clock(self.days)
        self.boot(*names)

    def boot(self, *names):
        for host in [self.hosts[name].power_on() for name in names]:
            host.await_boot()

    def running(self):
        return [host for host in self.hosts.values() if host.pid]

    @property
    def desk(self):
        return self.hosts["monitor"]

    @property
    def terminal(self):
        return Terminal(self.desk, self.logs / "commands.log")

    def operate(self, arguments, **options):
        """The JSON output of an operator's command."""
        return json.loads(self.desk.run(f". ./.session; cinnabar {arguments} -o json", **options))

    def extend_plan(self, text):
        with open(self.desk.file("plan.toml"), "a") as plan:
            plan.write(f"\n{text}\n")

    def add_data_center(self, name, country):
        self.extend_plan(f'[[data_center]]\nid = "{name}"\ncountry = "{country}"\n\n'
                         f'[[machine]]\nid = "{name}-1"\ndata_center = "{name}"')

    def unseal(self):
        for name in rig.AUTHORITIES:
            self.production.run(self.terminal, "4. Enrol the machines", 0, {"core-1": name})

    def probe(self, name, unit, page="/readyz?verbose"):
        """Status and text of a page at a process's `admin_listen`."""
        output = self.hosts[name].run(f"curl -sS -m 10 -w '%{{http_code}}' 'http://127.0.0.1:{ADMIN[unit]}{page}'")
        return int(output[-3:]), output[:-3]

    def await_ready(self, name, unit):
        def is_ready():
            status, text = self.probe(name, unit)
            check(status == 200, text)
            return True

        wait_for(f"{unit} on {name} is ready", is_ready)

    def leader(self):
        """The host of the leading authority."""
        def leaders():
            found = [name for name in rig.AUTHORITIES if self.hosts[name].pid and
                     "\ncinnabar_authority_leader 1" in self.probe(name, "cinnabar-authority", "/metrics")[1]]
            return len(found) == 1 and found[0]

        return wait_for("one authority leads", leaders)

    def query(self, expression):
        """The series of an expression in Prometheus."""
        url = f"http://{rig.addresses('monitor')[0]}:9090/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
            return json.load(response)["data"]["result"]

    # The customer.

    def admit_customer(self):
        self.operate("zone add shop --domain shop.example --data-centers-min 1 --changes-per-minute 6000")
        self.desk.write("shop.token", self.operate("token create --zone shop")["token"])
        self.desk.run("""chmod 600 shop.token; mkdir sites
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365 -subj /CN=shop \
                -keyout sites/ca.key -out sites/ca.pem""")
        self.tls = ssl.create_default_context(cafile=self.desk.file("sites/ca.pem"))
        wait_for("the first upload", lambda: self.upload(SITE))

    def certificate(self, name):
        """Creates a key and a certificate, valid from today. Returns their path without the ending."""
        sites = self.desk.file("sites")
        rig.run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-days",
                300, "-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{name}", "-addext",
                "basicConstraints=CA:FALSE", "-CA", "ca.pem", "-CAkey", "ca.key", "-keyout", f"{name}.key", "-out",
                f"{name}.pem", cwd=sites)
        return f"sites/{name}"

    def upload(self, name=None):
        """Stores a certificate as the customer, over HTTPS at the name of all authorities. Returns its host name."""
        name = name or f"n{next(self.names)}.shop.example"
        files = self.certificate(name)
        self.desk.run(f"cinnabar cert add shop --url https://keys.example.com --ca hosts/machines/authority-ca.pem "
                      f"--token-file shop.token --certificate {files}.pem --key-file {files}.key --policy '{POLICY}'")
        return name

    def visit(self, machine, name=SITE):
        """A full handshake, which verifies the certificate and the signature."""
        with socket.create_connection((rig.addresses(machine)[0], 443), timeout=15) as connection:
            self.tls.wrap_socket(connection, server_hostname=name).close()
        return True

    def await_served(self, *names):
        for machine, name in itertools.product(self.machines, names):
            wait_for(f"{machine} serves {name}", lambda: self.visit(machine, name))

    def await_healthy(self):
        """All processes are ready and in the cluster, one authority leads, and a new upload is served everywhere."""
        for name in CORE:
            self.await_ready(name, "cinnabar-voter")
        for name in rig.AUTHORITIES:
            self.await_ready(name, "cinnabar-authority")
        for name in self.machines:
            self.await_ready(name, "cinnabar-edge")

        def has_three_voters():
            nodes = [node for node in self.operate("status")["nodes"] if node["role"] not in ("replica", "edge")]
            check([node["health"] for node in nodes] == ["ok"] * 3, nodes)
            return True

        wait_for("three healthy voters", has_three_voters)
        self.leader()
        self.await_served(SITE, wait_for("an upload", self.upload))

    @contextlib.contextmanager
    def load(self, machines=None, uploads=True):
        """Visitors and uploads during the block. No handshake may fail, and every acknowledged upload is served."""
        load = Load(self, machines or self.machines, uploads)
        try:
            load.await_progress()
            yield load
            load.await_progress()
        finally:
            load.stop()
        check(not load.failed, f"{len(load.failed)} handshakes failed, {load.served} succeeded: {load.failed[:5]}")
        self.await_served(*(name for _, name in load.stored))


class Load:
    """A visitor at each machine, and a customer who uploads one certificate after the other."""

    def __init__(self, system, machines, uploads):
        self.system, self.uploads, self.over = system, uploads, threading.Event()
        self.served, self.failed = 0, []
        # Time and host name of each acknowledged upload.
        self.stored, self.refusals = [], []
        self.threads = [threading.Thread(target=self.visit, args=[name], daemon=True) for name in machines]
        self.threads += [threading.Thread(target=self.upload, daemon=True)] * uploads
        for thread in self.threads:
            thread.start()

    def visit(self, machine):
        while not self.over.wait(0.1):
            try:
                self.system.visit(machine)
                self.served += 1
            except OSError as error:
                self.failed.append(f"{time.strftime('%T')} {machine}: {error}")

    def upload(self):
        while not self.over.wait(0.3):
            began = time.monotonic()
            try:
                name = self.system.upload()
                self.stored.append((time.monotonic(), name))
            except rig.Failure as error:
                self.refusals.append(error)
                with open(self.system.logs / "uploads.log", "a") as log:
                    log.write(f"{time.strftime('%T')} after {time.monotonic() - began:.1f} s: {error}\n")

    def await_progress(self):
        served, stored = self.served + len(self.failed), len(self.stored)
        wait_for("visitors come", lambda: self.served + len(self.failed) > served + 5)
        if self.uploads:
            wait_for("uploads work (see uploads.log)", lambda: len(self.stored) > stored + 1)

    def stop(self):
        self.over.set()
        for thread in self.threads:
            thread.join()

    def __str__(self):
        text = f"{len(self.failed)} of {self.served + len(self.failed)} handshakes failed"
        if self.uploads:
            pause = max(b - a for (a, _), (b, _) in itertools.pairwise(self.stored))
            text += f"; {len(self.stored)} uploads kept, {len(self.refusals)} refused, longest pause {pause:.1f} s"
        return text
