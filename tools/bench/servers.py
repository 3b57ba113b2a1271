"""Debian's nginx and HAProxy with an edge node, compared with the same servers with key files.

    python3 -B tools/bench/servers.py PROGRAMS [--quick] [--only processor,waiting,names] [--out FILE]

PROGRAMS is a directory with cinnabar, cinnabar-authority, cinnabar-issuer, cinnabar-fixtures and the provider. Each
server has one worker. A visit is a full handshake, with X25519 in TLS 1.3 and P-256 in TLS 1.2, and one request
that the server answers itself. A failed visit ends the run.

- processor: time that the kernel counts for a visit with a local key. Ours is that of the server and of the whole edge
  node, whose background work is not subtracted. The peer is a server without the provider. They take turns, and the
  ratio is the median of the turns' ratios.
- waiting: p99 of handshakes with a local key, while as many others wait for a distant one. One peer has the same
  arrivals, all with a local key. The other has only the measured half, so its ratio includes the queueing of twice the
  load. Arrivals are random and wait for no response; a latency starts at the planned arrival. A p99 is the median of
  the turns' p99, because one stall of a virtual machine decides that of all turns together.
- names: time from the start of nginx to its first response, and its proportional set size (PSS) after it has served
  more names than its cache holds. The peer has a `server` block and two files for each name, and is extrapolated
  linearly. An upload is timed from the exit of `cert add`, for a name that nginx has just cached as unknown.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import json
import math
import os
import random
import re
import select
import shutil
import socket
import ssl
import sys
import tempfile
import time
import types
from pathlib import Path
from statistics import median

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/servers"))
import certificates  # noqa: E402
import rig  # noqa: E402

Plan = collections.namedtuple("Plan", "turns visits waiting_turns waiting_s names files served uploads")
FULL = Plan(turns=25, visits=100, waiting_turns=20, waiting_s=2, names=100_000, files=10_000, served=12_000,
            uploads=10)
QUICK = Plan(turns=1, visits=50, waiting_turns=1, waiting_s=0.5, names=1000, files=100, served=200, uploads=2)
# The goals: three largest ratios, and a time.
PROCESSOR_MAX, WAITING_MAX, NAMES_MAX, UPLOAD_MS_MAX = 1.25, 1.2, 0.1, 1000
SERVERS = ["nginx", "HAProxy"]
KINDS = {"p256": "P-256", "rsa": "RSA-2048"}
# Visitors at a time in a closed loop, as in the part `peers`.
VISITORS = 16
# Arrivals a second in each half of the open loop.
RATE = 100
DISTANCE_MS = 100
CIPHERS, CURVES = "ECDHE+AESGCM:ECDHE+CHACHA20", "prime256v1:X25519:secp384r1"
# The visitors' key exchange. A system's openssl.cnf may prefer P-384, whose cost would hide ours.
GROUPS = {"1.3": "X25519", "1.2": "prime256v1"}

# === visitors ===


def visitor(context, port, name, ends):
    """One visit. Yields its socket whenever it needs input, and appends the end of its handshake to `ends`."""
    with socket.socket() as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.connect(("127.0.0.1", port))
        plain.setblocking(False)
        tls = context.wrap_socket(plain, server_hostname=name, do_handshake_on_connect=False)

    def complete(operation):
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                yield tls

    with tls:
        yield from complete(tls.do_handshake)
        ends.append(time.monotonic())
        tls.send(f"GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n".encode())
        response = yield from complete(tls.recv)
        if not response.startswith(b"HTTP/1.1 200") or name.encode() not in tls.getpeercert(binary_form=True):
            raise RuntimeError(f"{name}: wrong certificate or response: {response}")


def visit_all(port, arrivals, version="1.3", at_once=500):
    """Makes a visit for each (monotonic time, name). Returns the seconds from each time to the end of its handshake."""
    # OpenSSL still verifies the handshake's signature. Verifying the chain would only take time from the servers.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.minimum_version = context.maximum_version = rig.VERSIONS[version]
    context.set_ecdh_curve(GROUPS[version])
    planned, waiting, visits = collections.deque(arrivals), {}, []

    def advance(visit):
        if connection := next(visit, None):
            waiting[connection] = visit

    while planned or waiting:
        may_start = planned and len(waiting) < at_once
        timeout = max(0, planned[0][0] - time.monotonic()) if may_start else rig.WAIT_MAX_S
        # Unlike poll and epoll, select does not round its timeout to milliseconds.
        ready = select.select(list(waiting), [], [], timeout)[0]
        if not ready and not may_start:
            raise TimeoutError(f"port {port} has not responded for {timeout} s")
        for connection in ready:
            advance(waiting.pop(connection))
        if may_start and planned[0][0] <= time.monotonic():
            due, name = planned.popleft()
            visits.append((due, []))
            advance(visitor(context, port, name, visits[-1][1]))
    return [end - due for due, (end,) in visits]


def closed_loop(port, names, version="1.3"):
    visit_all(port, [(0, name) for name in names], version, VISITORS)


def poisson(name, start, seconds, seed):
    generator, arrivals, at = random.Random(seed), [], 0
    while (at := at + generator.expovariate(RATE)) < seconds:
        arrivals.append((start + at, name))
    return arrivals


def is_served(port, name):
    try:
        closed_loop(port, [name])
    except OSError:
        return False
    return True


# === servers ===


class System(rig.System):
    """Keeps its `processes` by name."""

    def __init__(self, *arguments):
        self.processes = {}
        super().__init__(*arguments)

    def start(self, name, **options):
        self.processes[name] = super().start(name, **options)
        return self.processes[name]


def nginx(at, port, sites, edge):
    blocks = [f"cinnabar {edge.socket};"] if edge else [
        f"server_name {site.name}; ssl_certificate {site.certificate}; ssl_certificate_key {site.key};"
        for site in sites]
    servers = "".join(f"server {{ listen 127.0.0.1:{port} ssl; {block} return 200 ok; }}\n" for block in blocks)
    temporary = "".join(f"{kind}_temp_path {at}/temp;" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    (at / "nginx.conf").write_text(
        (f"load_module {rig.paths.nginx_module};\n" if edge else "")
        + f"daemon off; pid {at}/nginx.pid; events {{ worker_connections 1024; }}\n"
        f"http {{ access_log off; {temporary} server_names_hash_max_size 65536; server_names_hash_bucket_size 256;\n"
        f"ssl_protocols TLSv1.2 TLSv1.3; ssl_ciphers {CIPHERS}; ssl_ecdh_curve {CURVES};\n"
        f"ssl_prefer_server_ciphers on;\n{servers}}}\n")
    return [rig.program("nginx"), "-e", "stderr", "-c", at / "nginx.conf"], {}


def haproxy(at, port, sites, edge):
    (at / "sites").mkdir()
    for site in sites:
        key = rig.stub(site, edge.socket) if edge else site.key.read_text()
        (at / f"sites/{site.name}.pem").write_text(site.chain + key)
    (at / "haproxy.cfg").write_text(
        f"global\n  nbthread 1\n  maxconn 1000\n  {'ssl-mode-async' if edge else ''}\n"
        "defaults\n  mode http\n  timeout connect 5s\n  timeout client 30s\n  timeout server 30s\n"
        f"frontend all\n  bind 127.0.0.1:{port} ssl crt {at}/sites ciphers {CIPHERS} curves {CURVES}\n"
        "  http-request return status 200 content-type text/plain string ok\n")
    (at / "openssl.cnf").write_text(
        "openssl_conf = start\n[start]\nproviders = providers\n[providers]\ndefault = on\nremote_cinnabar = on\n"
        "[on]\nactivate = 1\n")
    return [rig.program("haproxy"), "-f", at / "haproxy.cfg"], {"OPENSSL_CONF": at / "openssl.cnf"}


@contextlib.contextmanager
def serve(server, sites, edge=None):
    """A server with the sites' key files, or with an edge node. `ready_s` is the time until it served the last site."""
    at, port = Path(tempfile.mkdtemp(prefix=server, dir=rig.directory())), rig.free_port()
    at.chmod(0o755)
    (at / "remote_cinnabar.so").symlink_to(rig.paths.provider)
    command, env = {"nginx": nginx, "HAProxy": haproxy}[server](at, port, sites, edge)
    env = {"OPENSSL_CONF": os.devnull} | (env | {"OPENSSL_MODULES": at} if edge else {})
    with rig.Process(command, at / f"{server}.log", port, env) as process:
        closed_loop(port, [sites[-1].name])
        process.ready_s = time.monotonic() - process.began
        yield process


def processor_s(process):
    # The clock of clock_getcpuclockid(3): nanoseconds, with the threads that have exited.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in process.pids())


def memory_mib(process):
    rollups = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in process.pids())
    return sum(int(re.search(r"^Pss: +(\d+)", rollup, re.MULTILINE)[1]) for rollup in rollups) / 1024


# === the report ===


class Report:
    """Prints each line at once, so that an error in a later part loses nothing."""

    def __init__(self, quick):
        cpu = re.search(r"^model name\s*: (.*)|\Z", Path("/proc/cpuinfo").read_text(), re.MULTILINE)[1] or "unknown CPU"
        commit = re.search(r"\((.*)\)", rig.run(rig.paths.programs / "cinnabar", "--version"))[1]
        self.json = {"cpu": cpu, "cpus": len(os.sched_getaffinity(0)), "commit": commit, "quick": quick, "rows": []}
        print(f"servers: {cpu}, {self.json['cpus']} processors, commit {commit}")
        if quick:
            print("--quick only checks that the benchmark works: its sizes are too small for the goals")

    def heading(self, title):
        self.title = title
        print(f"\n{title}\n{'':44}{'ours':>10}{'peer':>11}{'ratio':>8}  goal", flush=True)

    def row(self, figure, ours, peer=None, goal=None, ratio=None, note=""):
        """The goal limits the ratio; without a peer, it limits `ours`."""
        ratio = ratio or peer and ours / peer
        met = goal and (ratio or ours) <= goal
        self.json["rows"].append({"table": self.title, "figure": figure, "ours": ours, "peer": peer, "ratio": ratio,
                                  "goal": goal, "met": met, "note": note})
        compared = f"{peer:11,.1f}{ratio:8.{3 if ratio >= 0.01 else 4}f}" if peer else ""
        verdict = f"{goal}: {'met' if met else 'MISSED'}" if goal else ""
        print(f"{figure:44}{ours:10,.1f}{compared:19}  {verdict:14}{note}".rstrip(), flush=True)


# === the parts ===


def processor(system, plan, report):
    edge, sites = system.holder, [system.site(kind) for kind in KINDS]
    report.heading(f"Processor time of a visit, us; peer: a key file; medians of {plan.turns} x {plan.visits} visits")

    def turn(site, version, *processes):
        before = list(map(processor_s, processes))
        closed_loop(processes[0].port, [site.name] * plan.visits, version)
        return [(processor_s(process) - then) / plan.visits * 1e6 for process, then in zip(processes, before)]

    for server, site in ((server, site) for server in SERVERS for site in sites):
        with serve(server, [site], edge) as ours, serve(server, [site]) as peer:
            for version in rig.VERSIONS:
                for process in ours, peer:
                    closed_loop(process.port, [site.name] * 2 * VISITORS, version)
                turns = [turn(site, version, ours, edge.process) + turn(site, version, peer) for _ in range(plan.turns)]
                in_server, in_edge, with_file = map(median, zip(*turns))
                ratios = [(first + second) / third for first, second, third in turns]
                report.row(f"{server}, {KINDS[site.kind]}, TLS {version}", median(sum(both) for *both, _ in turns),
                           with_file, PROCESSOR_MAX, median(ratios),
                           f"server {in_server:.0f}, edge node {in_edge:.0f}; "
                           f"ratios {min(ratios):.2f} to {max(ratios):.2f}")
    before = processor_s(edge.process)
    time.sleep(2)
    report.row("an idle edge node, each second", (processor_s(edge.process) - before) / 2 * 1e6, note="not subtracted")


def waiting(system, plan, report):
    near, far = system.upload(policy="country: US"), system.site("p256")
    report.heading(f"p99 of {RATE} local handshakes a second (P-256, TLS 1.3), ms, while as many wait {DISTANCE_MS} ms")

    def p99_ms(latencies):
        return sorted(latencies)[math.ceil(0.99 * len(latencies)) - 1] * 1000

    # The other half's visitors have their own process, which yields the processors: real ones are on other machines.
    pool = concurrent.futures.ProcessPoolExecutor(1, initializer=os.nice, initargs=[19])
    with pool, system.distance(DISTANCE_MS):
        for server in SERVERS:
            measured, others = collections.defaultdict(list), collections.defaultdict(list)
            with serve(server, [near, far], system.remote) as ours:
                pool.submit(closed_loop, ours.port, [near.name, far.name] * VISITORS).result()
                for turn, other in ((turn, other) for turn in range(plan.waiting_turns) for other in (None, far, near)):
                    # The others start earlier, so that some of them wait from the first measured handshake on.
                    now, lead = time.monotonic(), 1.5 * DISTANCE_MS / 1000
                    arrivals = poisson(other.name, now, lead + plan.waiting_s, f"other {turn}") if other else []
                    background = pool.submit(visit_all, ours.port, arrivals)
                    latencies = visit_all(ours.port, poisson(near.name, now + lead, plan.waiting_s, turn))
                    measured[other].append(p99_ms(latencies))
                    others[other] += background.result()
            if min(others[far]) < DISTANCE_MS / 1000:
                raise RuntimeError(f"a distant handshake took only {min(others[far]) * 1000:.1f} ms")
            p99 = {other: median(turns) for other, turns in measured.items()}
            report.row(f"{server}; peer: the others are local", p99[far], p99[near], WAITING_MAX,
                       note=f"turns {min(measured[far]):.1f} to {max(measured[far]):.1f}")
            report.row(f"{server}; peer: no others", p99[far], p99[None], WAITING_MAX,
                       note=f"twice the load without waiting: {p99[near] / p99[None]:.2f}")


def bulk_name(number):
    return f"w{number}.bulk-{number // certificates.CERTIFICATES_PER_ZONE}.example"


def with_files(plan):
    """Milliseconds to start and MiB of nginx with files for `plan.names` names, from one and from `plan.files`."""
    # The files are copies, which nginx loads one by one. Like ours, they have an RSA-2048 key and a chain of two.
    model, at, sites = rig.Site("rsa", ["last.shop.example"]), rig.directory() / "files", []
    chain, key = model.chain + rig.ca().read_text(), model.key.read_text()
    at.mkdir()
    for name in [*map(bulk_name, range(plan.files - 1)), model.name]:
        sites.append(types.SimpleNamespace(name=name, certificate=at / f"{name}.pem", key=at / f"{name}.key"))
        sites[-1].certificate.write_text(chain)
        sites[-1].key.write_text(key)
    figures = []
    for some in sites[-1:], sites:
        with serve("nginx", some) as peer:
            figures.append((peer.ready_s * 1000, memory_mib(peer)))
    factor = (plan.names - 1) / (plan.files - 1)
    return [(one + (many - one) * factor, f"peer extrapolated from {many:,.0f} with {plan.files:,} names")
            for one, many in zip(*figures)]


def names(system, plan, report):
    edge, last = system.holder, types.SimpleNamespace(name=bulk_name(plan.names - 1), kind="rsa")
    report.heading(f"{plan.names:,} names (RSA-2048) through the nginx module; peer: nginx with certificate files")
    # Only `edge` needs the certificates, and cinnabar-fixtures needs the authority's keys for itself.
    system.remote.stop()
    system.processes["authority"].__exit__()
    system.fill(rig.paths.programs / "cinnabar-fixtures", plan.names, ["cdg-1"])
    rig.lifetime.enter_context(system.start("authority"))
    rig.wait_for("the last certificate", lambda: edge.signs(last))
    for process in edge.process, system.processes["voter"], system.processes["authority"]:
        rig.wait_for(f"{process.log.stem} to become idle", process.is_idle)
    (start_ms, start_note), (memory, memory_note) = with_files(plan)
    with serve("nginx", [last], edge) as ours:
        report.row("start, ms", ours.ready_s * 1000, start_ms, NAMES_MAX, note=start_note)
        report.row("memory after the start, MiB", memory_mib(ours), memory, note=memory_note)
        closed_loop(ours.port, map(bulk_name, random.Random(0).sample(range(plan.names), plan.served)))
        in_nginx, in_edge = memory_mib(ours), memory_mib(edge.process)
        report.row(f"memory after {plan.served:,} different names, MiB", in_nginx, memory, NAMES_MAX,
                   note="one worker; each further one has its own cache")
        report.row("the same with the edge node, MiB", in_nginx + in_edge, memory, note=f"edge node {in_edge:.0f}")
        delays = []
        for name in (f"new{number}.shop.example" for number in range(plan.uploads)):
            if is_served(ours.port, name):
                raise RuntimeError(f"{name} is served before its upload")
            system.upload("p256", [name], wait=False)
            acknowledged = time.monotonic()
            rig.wait_for(f"{name} to be served", lambda: is_served(ours.port, name))
            delays.append((time.monotonic() - acknowledged) * 1000)
        report.row(f"upload until served, slowest of {plan.uploads}, ms", max(delays), goal=UPLOAD_MS_MAX,
                   note=f"median {median(delays):.1f}")


def main():
    # `names` is last, because it stops an edge node.
    parts = {part.__name__: part for part in (processor, waiting, names)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    rig.add_arguments(parser)
    parser.add_argument("--quick", action="store_true", help="small sizes, to check that the benchmark works")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(parts), help=",".join(parts))
    parser.add_argument("--out", type=Path, help="file for the rows as JSON")
    options = parser.parse_args()
    if unknown := set(options.only) - set(parts):
        parser.error(f"--only: {unknown.pop()} is not one of {', '.join(parts)}")
    rig.configure(options)
    certificates.WAIT_MAX_S = 600
    report = Report(options.quick)
    try:
        with rig.lifetime:
            system = System(rig.lifetime, rig.directory() / "system")
            for part in (part for name, part in parts.items() if name in options.only):
                part(system, QUICK if options.quick else FULL, report)
    except BaseException:
        print(f"files and logs are kept in {rig.directory()}", file=sys.stderr)
        raise
    shutil.rmtree(rig.directory())
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(json.dumps(report.json, indent=2) + "\n")


if __name__ == "__main__":
    main()
