"""The smallest real system, with servers and visitors, for the tests in this directory (docs/testing.md).

    python3 -B tests/servers PROGRAMS [--provider FILE] [--nginx-module FILE] [-k TEXT]...

Every file `test_*.py` is found, and all share one system, which starts at its first use:

    class Example(rig.Case):
        def test_the_far_edge_node_gets_signatures(self):
            site, port = self.system.site("rsa"), rig.free_port()
            stub = self.write("stub.pem", site.chain + rig.stub(site, self.system.remote.socket))
            server = self.serve(["openssl", "s_server", "-www", "-accept", port, "-cert", stub], port,
                                env=self.provider())
            self.assertEqual(rig.visit(port, site.name, "1.2").certificate, site.der)
            self.assertEqual(server.keys_in_memory([site]), [])

`system.holder` (fra) may open the keys; `system.remote` (iad) may not, and forwards. Both serve this user, `nobody` and
`www-data`. A test leaves the system as it found it: it changes only sites from `upload`, never those from `site`.
"""

import base64
import contextlib
import functools
import http.client
import itertools
import json
import os
import pwd
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import types
import unittest
import urllib.parse
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tools/bench"))
import certificates as bench  # noqa: E402

bench.WAIT_MAX_S = WAIT_MAX_S = 60
wait_for = bench.wait_for
TOOLS = ROOT / "var/tools"
ZONE = "shop"
CHUNK_BYTES = 16384
VERSIONS = {"1.3": ssl.TLSVersion.TLSv1_3, "1.2": ssl.TLSVersion.TLSv1_2}
# The kinds of key, as `openssl req -newkey` names them.
KINDS = {
    "p256": ["ec", "-pkeyopt", "ec_paramgen_curve:P-256"],
    "p384": ["ec", "-pkeyopt", "ec_paramgen_curve:P-384"],
    "rsa": ["rsa:2048"],
    "ed25519": ["ed25519"],
}
# Set by `configure`: `programs` (a directory), `provider`, `nginx_module`.
paths = types.SimpleNamespace()
# Everything that lives until the end of the run.
lifetime = contextlib.ExitStack()


def add_arguments(parser):
    parser.add_argument("programs", type=Path, help="cinnabar, or the directory with it and the other programs")
    parser.add_argument("--provider", type=Path, help="default: [lib]remote_cinnabar.so among the programs")
    parser.add_argument("--nginx-module", type=Path, help="default: among the programs, or in target/nginx")


def configure(options):
    def first(*files):
        return next((file for file in files if file.exists()), files[-1])

    programs, module = options.programs.absolute(), "ngx_http_cinnabar_module.so"
    paths.programs = programs = programs if programs.is_dir() else programs.parent
    provider = options.provider or first(programs / "remote_cinnabar.so", programs / "libremote_cinnabar.so")
    paths.provider = provider.absolute()
    paths.nginx_module = (options.nginx_module or first(programs / module, ROOT / "target/nginx" / module)).absolute()
    for name in [name for name in os.environ if name.startswith("CINNABAR_") or name == "OPENSSL_CONF"]:
        del os.environ[name]
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)


def program(name):
    """A third party's program: the one that scripts/setup has unpacked, else the system's. Skips if there is none."""
    places = [*TOOLS.glob("*/usr/sbin"), TOOLS / "bin", os.environ["PATH"], "/usr/sbin"]
    if found := shutil.which(name, path=os.pathsep.join(map(str, places))):
        return Path(found)
    raise unittest.SkipTest(f"{name} is missing: run make setup")


def run(*command, **options):
    """Runs a command, which must succeed; returns its output."""
    options = {"text": True, "timeout": WAIT_MAX_S, **options}
    done = subprocess.run(list(map(str, command)), capture_output=True, **options)
    if done.returncode != 0:
        raise AssertionError(f"{command}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def _ports():
    # Blocks as in tests/harness/src/ports.rs: below the kernel's range, so a port stays free during a restart.
    blocks = range(10_000, 32_700, 64)
    start = os.getpid() % len(blocks)
    for first in [*blocks[start:], *blocks[:start]]:
        with contextlib.suppress(OSError):
            lifetime.enter_context(socket.create_server(("127.0.0.1", first)))
            yield from (port for port in range(first + 1, first + 64) if not listens(port))


free_port = _ports().__next__


def free_addresses(count):
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@functools.cache
def directory():
    """The directory of this run. Workers of another user can enter it."""
    made = Path(tempfile.mkdtemp(prefix="cn"))
    made.chmod(0o755)
    return made


# === processes ===


class Process(bench.Process):
    """A program and its descendants, until the end of a `with`. With a `port`, it has started when that accepts."""

    def __init__(self, command, log, port=None, env=None, **options):
        env = {**os.environ, **{name: str(value) for name, value in (env or {}).items()}}
        # An unpacked server has its libraries next to it.
        if Path(command[0]).match(f"{TOOLS}/*/usr/sbin/*"):
            libraries = [path for at in Path(command[0]).parents[1:3] for path in at.glob("lib/*-linux-*")]
            env["LD_LIBRARY_PATH"] = os.pathsep.join(map(str, libraries))
        super().__init__(list(map(str, command)), log, env=env, start_new_session=True, **options)
        self.port = port

    def __enter__(self):
        super().__enter__()
        try:
            wait_for(f"port {self.port}", lambda: not self.port or self.runs() and listens(self.port))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        try:
            self.child.send_signal(signal.SIGCONT)
            super().__exit__()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.child.pid, signal.SIGKILL)

    def runs(self):
        """True, or an exception with the output."""
        assert self.child.poll() is None, f"{self.log.stem} exited with {self.child.poll()}:\n{self.output()[-3000:]}"
        return True

    def output(self):
        return self.log.read_text(errors="replace")

    def pids(self):
        """The process, then its living descendants."""
        parents = {}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                state, parent = stat.read_text().rsplit(")", 1)[1].split()[:2]
                if state != "Z":
                    parents[int(stat.parent.name)] = int(parent)
        found = [self.child.pid]
        for pid in found:
            found += sorted(child for child, parent in parents.items() if parent == pid)
        return found

    def descriptors(self):
        return sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in self.pids())

    def memory_kib(self):
        """Resident anonymous memory."""
        return sum(int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
                   for pid in self.pids())

    def keys_in_memory(self, sites):
        """The names of the sites whose private keys are in the writable memory of one of the processes."""
        found = set()
        for region in itertools.chain.from_iterable(map(_writable_memory, self.pids())):
            found |= {site.name for site in sites if any(secret in region for secret in site.secrets)}
        return sorted(found)


def _writable_memory(pid):
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for mapping in re.split(r"\n(?=[0-9a-f]+-)", Path(f"/proc/{pid}/smaps").read_text()):
            span, rights = mapping.split()[:2]
            start, end = (int(address, 16) for address in span.split("-"))
            # A mapping that was never touched, such as a reserved arena, has only zeros.
            if "w" in rights and re.search(r"^(Rss|Swap): +[1-9]", mapping, re.MULTILINE):
                # Most of a thread's stack is zeros, too. A piece of a key may start with some.
                region, zeros = os.pread(memory.fileno(), end - start, start), bytes(CHUNK_BYTES)
                used = next((at for at in range(0, len(region), CHUNK_BYTES) if not region.startswith(zeros, at)), None)
                if used is not None:
                    yield region[max(used - CHUNK_BYTES, 0):]


# === certificates ===


class Site:
    """A key and its certificate from the run's CA: `name`, `chain` (PEM), `der`, the files `certificate` and `key`.

    `id` is set by the upload. A site that is not uploaded serves as a server's own key.
    """

    numbers = itertools.count()

    def __init__(self, kind="p256", names=()):
        stem = directory() / f"site{next(self.numbers)}"
        self.kind, self.names, self.id = kind, list(names) or [f"{stem.name}.shop.example"], None
        self.name, self.certificate, self.key = self.names[0], stem.with_suffix(".pem"), stem.with_suffix(".key")
        extensions = ["-addext", "subjectAltName=" + ",".join(f"DNS:{name}" for name in self.names)]
        extensions += ["-addext", "basicConstraints=CA:FALSE", "-CA", ca(), "-CAkey", ca().with_suffix(".key")]
        _certify(kind, self.name, self.certificate, *extensions)
        self.chain = self.certificate.read_text()
        self.der = ssl.PEM_cert_to_DER_cert(self.chain)

    @functools.cached_property
    def secrets(self):
        """Pieces of the private key as memory would have them: big-endian, little-endian and PEM."""
        text = run("openssl", "pkey", "-in", self.key, "-noout", "-text")
        numbers = re.findall(r"^(?:priv|privateExponent|prime1|prime2):\n((?: .*\n)+)", text, re.MULTILINE)
        pieces = [bytes.fromhex(number.replace(":", ""))[4:20] for number in numbers]
        # The characters of the PEM text that encode the first piece.
        lines = self.key.read_text().splitlines()[1:-1]
        at = base64.b64decode("".join(lines)).index(pieces[0]) * 4 // 3
        encoded = max(lines[at // 64][at % 64:][:24], "".join(lines)[at:at + 24][64 - at % 64:], key=len)
        return [*pieces, *(piece[::-1] for piece in pieces), encoded.encode()]


def _certify(kind, subject, file, *more):
    files = ["-keyout", file.with_suffix(".key"), "-out", file]
    run("openssl", "req", "-x509", "-newkey", *KINDS[kind], "-noenc", "-days", 90, "-subj", f"/CN={subject}",
        *files, *more)


@functools.cache
def ca():
    """The file of the CA that signs every site."""
    _certify("p256", "Test CA", directory() / "shop-ca.pem", "-addext", "keyUsage=keyCertSign")
    return directory() / "shop-ca.pem"


def cross_sign(site, *options):
    """Ends a site's chain with the run's CA, as another root has signed it with these options of `openssl x509`."""
    root = site.certificate.with_suffix(".root.pem")
    _certify("rsa", "Old root", root)
    cross = run("openssl", "x509", "-in", ca(), "-CA", root, "-CAkey", root.with_suffix(".key"), "-days", 90, *options)
    site.certificate.write_text(site.chain + cross)
    return site


def unloadable(site):
    """Gives a site a chain that the authority accepts, and that OpenSSL refuses as too weak."""
    return cross_sign(site, "-sha1", "-sigopt", "rsa_padding_mode:pss")


def stub(site, edge_socket=None):
    """The PEM stub of an uploaded site (docs/formats.md), written without the product's code."""

    def der(tag, content):
        size = len(content).to_bytes((len(content).bit_length() + 7) // 8 or 1, "big")
        return bytes([tag]) + (b"" if len(content) < 128 else bytes([128 + len(size)])) + size + content

    uri = f"cinnabar:{ZONE}/{site.id}" + (f"?socket={urllib.parse.quote(str(edge_socket))}" if edge_socket else "")
    public = run("openssl", "pkey", "-in", site.key, "-pubout", "-outform", "DER", text=False)
    inner = public[2 + (public[1] & 127 if public[1] > 127 else 0):]
    key = der(0x30, der(2, b"\0") + inner[:2 + inner[1]] + der(4, der(0x30, der(12, uri.encode()) + public)))
    return ssl.DER_cert_to_PEM_cert(key).replace("CERTIFICATE", "PRIVATE KEY")


# === the system ===


class Edge:
    """An edge node: `name`, `socket`, `config`, `process`."""

    def __init__(self, system, name):
        self.system, self.name, self.dir = system, name, system.dir / name
        self.socket, self.config = self.dir / "edge.sock", self.dir / "edge.toml"
        self.copy, self.signer, self.admin = free_addresses(3)
        self.dir.mkdir()

    def enrol(self, peer):
        at, system = self.dir, self.system
        users = {os.getuid(), *(user.pw_uid for user in pwd.getpwall() if user.pw_name in ("nobody", "www-data"))}
        (at / "distances.toml").write_text(f'[addresses]\n"{peer.signer}" = "{peer.name}"\n')
        self.config.write_text(
            f'[replica]\ncluster = "bench"\nlisten = "{self.copy}"\nadmin_listen = "{self.admin}"\n'
            f'data_dir = "{at}/data"\nupstreams = ["{system.store}"]\ncache_bytes = "64MiB"\n'
            f'tls = {{ ca = "{at}/ca.pem", cert = "{at}/machine.pem", key = "{at}/machine.key" }}\n'
            f'[signer]\nlisten = "{self.signer}"\n[local]\nsocket = "{self.socket}"\nallow_uids = {sorted(users)}\n'
            f'[authority]\naddress = "{system.members}"\n[machine]\nsealing_key = "{at}.sealing"\n'
            # With these timeouts, a busy machine fails no handshake.
            f'[router]\ndistance = "{at}/distances.toml"\nattempt = "4s"\ndeadline = "9s"\n'
        )
        token = system.write(f"{self.name}.token", system.operate("machine", "token", f"{self.name}-1")["token"])
        authority = ["--authority", f"https://{system.customers}", "--ca", system.dir / "ca/ca.pem"]
        system.run("cinnabar", "edge", "enrol", "--config", self.config, "--token-file", token, *authority)

    def start(self, *settings, probe="/readyz"):
        """Starts the node, with settings such as "router.pod_size=1", and waits until `probe` succeeds."""
        command = [paths.programs / "cinnabar", "edge", "--config", self.config, *(f"--set={s}" for s in settings)]
        self.process = Process(command, self.dir / "edge.log", admin=self.admin, probe=probe).__enter__()

    def stop(self, kill=False):
        if kill:
            self.process.child.kill()
        self.process.__exit__()

    def restart(self, *settings, kill=False):
        self.stop(kill)
        self.start(*settings)

    @contextlib.contextmanager
    def silent(self):
        """The node is stopped by SIGSTOP: its socket accepts connections, and nothing answers."""
        self.process.child.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.child.send_signal(signal.SIGCONT)

    def metric(self, name, *labels):
        """The sum of a metric's series that have these labels, such as 'result="signed"'."""
        with contextlib.closing(http.client.HTTPConnection(self.admin, timeout=WAIT_MAX_S)) as connection:
            connection.request("GET", "/metrics")
            series = re.findall(rf"^{name}(\{{.*\}})? (\S+)$", connection.getresponse().read().decode(), re.MULTILINE)
        return sum(float(value) for found, value in series if all(label in found for label in labels))

    def signs(self, site):
        scheme = {"p256": "ecdsa_secp256r1_sha256", "p384": "ecdsa_secp384r1_sha384", "rsa": "rsa_pss_rsae_sha256"}
        command = [paths.programs / "cinnabar", "sign", site.name.replace("*", "any"), "--edge-socket", self.socket]
        with tempfile.TemporaryDirectory() as out:
            command += ["--scheme", scheme.get(site.kind, site.kind), "--out", f"{out}/signature"]
            return subprocess.run(command, input=b"handshake", capture_output=True).returncode == 0


class System(bench.System):
    """A voter, the issuer, the authority, and the edge nodes `holder` and `remote`."""

    def __init__(self, stack, at):
        at.mkdir()
        super().__init__(paths.programs, at, free_addresses)
        self.write("inventory.toml", bench.inventory(["fra-1", "iad-1"]))
        self.voter = stack.enter_context(self.start("voter", probe="/livez"))
        self.run("cinnabar", "cluster", "init", self.store, "--server", self.store, *self.operator)
        stack.enter_context(self.start("issuer"))
        stack.enter_context(self.start("authority"))
        self.run("cinnabar-issuer", "unseal", "--for", "1h", "--dir", at / "keys", *self.passphrase)
        self.operate("zone", "add", ZONE, "--domain", "shop.example", "--data-centers-min", "1")
        self.edges = self.holder, self.remote = Edge(self, "fra"), Edge(self, "iad")
        for edge, peer in (self.edges, self.edges[::-1]):
            edge.enrol(peer)
            edge.start()
            stack.callback(edge.stop)
        # A machine counts as a holder once it has reported its address and has its attribute key.
        wait_for("the machines' keys", lambda: all(
            machine.get("address") and (machine.get("report") or {}).get("generation")
            for machine in self.operate("machine", "list")["machines"]))

    def operate(self, *arguments):
        """Runs an operator's command; returns its last JSON output."""
        output = self.run("cinnabar", *arguments, "--authority", self.members, *self.operator, "-o", "json")
        return json.loads(output.splitlines()[-1])

    def upload(self, kind="p256", names=(), *options, policy="country: DE", wait=True):
        """Uploads a new site, with options of `cert add`. With "country: US", `remote` holds its key."""
        site = Site(kind, names)
        files = ["--certificate", site.certificate, "--key-file", site.key]
        site.id = self.operate("cert", "add", ZONE, *files, "--policy", policy, *options)["id"]
        for edge in self.edges if wait else ():
            wait_for(f"{edge.name} to sign for {site.name}", lambda: edge.signs(site))
        return site

    def add(self, site, *options):
        """Uploads a site, or replaces the one with its id. Does not wait."""
        verb = ["replace", ZONE, site.id] if site.id else ["add", ZONE, "--policy", "country: DE"]
        files = ["--certificate", site.certificate, "--key-file", site.key]
        site.id = self.operate("cert", *verb, *files, *options)["id"]
        return site

    def site(self, kind="p256"):
        """The shared site KIND.shop.example."""
        return self._site(kind)

    # A cache on `site` would take `site()` and `site("p256")` for two sites.
    @functools.cache
    def _site(self, kind):
        return self.upload(kind, [f"{kind}.shop.example"])

    def sites(self):
        return [self.site(kind) for kind in KINDS]

    def renew(self, site):
        """Replaces a site's certificate and key under its id; returns the new site. Does not wait."""
        new = Site(site.kind, site.names)
        new.id = site.id
        return self.add(new)

    def delete(self, site):
        self.operate("cert", "rm", ZONE, site.id)

    def rotate(self):
        """Replaces the system's keys, and waits for the end."""
        self.operate("rotate", "start")
        self.run("cinnabar", "rotate", "status", "--watch", "--authority", self.members, *self.operator)

    @contextlib.contextmanager
    def distance(self, round_trip_ms):
        """A signature that `remote` forwards takes this much longer; at most 2000. A restart ends it."""
        self._set_distance(round_trip_ms * 1000)
        try:
            yield
        finally:
            self._set_distance(0)

    def _set_distance(self, micros):
        # A SetDistanceRequest, with the number as a varint of 3 bytes, in gRPC's frame.
        request = b"\x0a\x03fra\x10" + bytes([micros & 127 | 128, micros >> 7 & 127 | 128, micros >> 14])
        headers = run(
            program("curl"), "-sSi", "--http2-prior-knowledge", "--unix-socket", self.remote.socket,
            "-H", "content-type: application/grpc", "--data-binary", "@-",
            "http://edge/cinnabar.edge.v1.Agent/SetDistance",
            input=len(request).to_bytes(5, "big") + request, text=False)
        assert b"grpc-status: 0" in headers, headers


_shared = []


def system():
    """The system that all tests share."""
    if not _shared:
        _shared.append(None)
        _shared[0] = System(lifetime, directory() / "system")
    assert _shared[0], "the system did not start: see the first error"
    return _shared[0]


# === visitors ===


@functools.cache
def client(version):
    """A context that verifies certificates, and speaks only this version of TLS."""
    context = ssl.create_default_context(cafile=ca())
    context.minimum_version = context.maximum_version = VERSIONS[version]
    return context


def visit(port, name, version="1.3", session=None, context=None, timeout=WAIT_MAX_S):
    """A verified handshake and a request. Returns `certificate` (DER), `status`, `session`, `resumed`.

    Raises OSError, of which ssl.SSLError is one.
    """
    with socket.create_connection(("127.0.0.1", port), timeout) as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with (context or client(version)).wrap_socket(plain, server_hostname=name, session=session) as tls:
            certificate = tls.getpeercert(binary_form=True)
            tls.sendall(f"GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n".encode())
            with tls.makefile("rb") as response:
                line = response.readline()
            if not line.startswith(b"HTTP/"):
                raise ConnectionError(f"no response: {line}")
            return types.SimpleNamespace(
                certificate=certificate, status=int(line.split()[1]), session=tls.session, resumed=tls.session_reused)


def serves(port, site):
    """Does a visitor get this site's certificate? For `wait_for`."""
    try:
        return visit(port, site.name).certificate == site.der
    except OSError:
        return False


def hello(port, name, version="1.3"):
    """A socket that has sent its ClientHello. Closing it is a visitor who leaves in mid-handshake."""
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        client(version).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    connection = socket.create_connection(("127.0.0.1", port), WAIT_MAX_S)
    connection.sendall(outgoing.read())
    return connection


class Load:
    """Visitors until the end of a `with`: a thread for each port, over all sites and versions. See `failed`."""

    def __init__(self, ports, sites, pause_s=0.03):
        self.failed, self.visits, self.ended = [], [0] * len(ports), threading.Event()
        self.threads = [threading.Thread(target=self._visit, args=(*at, sites, pause_s)) for at in enumerate(ports)]

    def _visit(self, index, port, sites, pause_s):
        for version, site in itertools.cycle(itertools.product(VERSIONS, sites)):
            try:
                visit(port, site.name, version)
            except OSError as error:
                self.failed.append(f"port {port}, {site.name}, TLS {version}: {error!r}")
            self.visits[index] += 1
            if self.ended.wait(pause_s):
                return

    def more(self, visits=8):
        """Waits until every thread has made this many further visits."""
        before = list(self.visits)
        wait_for("visitors", lambda: all(now >= then + visits for now, then in zip(self.visits, before)))

    def __enter__(self):
        for thread in self.threads:
            thread.daemon = True
            thread.start()
        self.more(1)
        return self

    def __exit__(self, failure, *_):
        try:
            if not failure:
                self.more()
        finally:
            self.ended.set()
            for thread in self.threads:
                thread.join()


# === tests ===


class Case(unittest.TestCase):
    """A test with its own directory `dir`. Its processes end with it."""

    @property
    def system(self):
        return system()

    @functools.cached_property
    def dir(self):
        made = Path(tempfile.mkdtemp(prefix=self._testMethodName[5:25], dir=directory()))
        made.chmod(0o755)
        return made

    def write(self, name, text):
        (self.dir / name).write_text(text)
        return self.dir / name

    def serve(self, command, port=None, **options):
        """Starts a `Process` in `dir`, with its output in a file there."""
        log = self.dir / f"{Path(command[0]).name}-{len(list(self.dir.glob('*.log')))}.log"
        return self.enterContext(Process(command, log, port, **{"cwd": self.dir, **options}))

    def provider(self, settings=""):
        """The environment in which OpenSSL loads the provider, with these lines in its section."""
        text = ("openssl_conf = start\n[start]\nproviders = providers\n[providers]\ndefault = builtin\n"
                "remote_cinnabar = ours\n[builtin]\nactivate = 1\n"
                f"[ours]\nmodule = {paths.provider}\nactivate = 1\n{settings}\n")
        return {**os.environ, "OPENSSL_CONF": str(self.write("openssl.cnf", text))}
