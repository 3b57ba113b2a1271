"""nginx answers redirects from a table that Python publishes, and no answer is wrong while the table is replaced.

    var/tools/python/bin/python tests/services/redirects.py CINNABAR RECORDS

Runs the files of examples/python and examples/nginx against `cinnabar dev`. Prints figures, and fails if an answer is
wrong. As root, nginx's workers are another user. scripts/setup gets nginx and grpcio.
"""

import contextlib
import http.client
import itertools
import os
import pwd
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

ROOT = Path(__file__).resolve().parents[2]
NGINX = ROOT / "var/tools/nginx"
WAIT_MAX_S = 60
VISITORS = 2
# Answers that each visitor gets before the second publish, and after it.
MARGIN = 50
sys.path.append(str(ROOT / "kv/api/proto"))
messages, services = grpc.protos_and_services("kv.proto")


def expect(actual, expected):
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, got {actual!r}")


def wait_for(what, is_done, seconds=WAIT_MAX_S):
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(0.01)


def example(name, *arguments):
    return [sys.executable, "-B", ROOT / "examples/python" / name, *arguments]


def run(command, env=None):
    return subprocess.run(command, env=env, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def target(table, number):
    return f"https://{table}.example/articles/{number}"


class Process:
    """A program that runs until the end of a `with`, with its output in a file."""

    def __init__(self, output, command, **options):
        self.output = output
        with open(output, "w") as file:
            self.child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, **options)

    def lines(self):
        expect(self.child.poll(), None)
        return self.output.read_text().split("\n")[:-1]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.child.terminate()
        try:
            self.child.wait(WAIT_MAX_S)
        finally:
            self.child.kill()


class Store:
    """`cinnabar dev` with the umask of the packaged units."""

    def __init__(self, stack, binary, directory):
        command = [binary, "dev", "--port", "0", "--namespace", "redirects", "--namespace", "other"]
        self.env = {**os.environ, "TMPDIR": str(directory), "CINNABAR_HOME": str(directory / "home")}
        node = stack.enter_context(Process(directory / "dev.out", command, env=self.env, umask=0o077))
        wait_for("the store", lambda: any(line.startswith("redis-cli") for line in node.lines()))
        exports = [line.split()[1:] for line in node.lines() if line.startswith("export ")]
        self.env.update(word.split("=", 1) for word in itertools.chain(*exports))
        self.files = Path(self.env["CINNABAR_CA"]).parent
        self.socket = self.files / "kv.sock"

    def publish(self, table, records):
        """Returns the example's report, and its seconds."""
        path = self.files.parent / "table.csv"
        with open(path, "w") as file:
            file.writelines(f"/page/{number},{target(table, number)}\n" for number in range(records))
        stem = self.files / "service-redirects"
        env = {**self.env, "CINNABAR_CERT": f"{stem}.pem", "CINNABAR_KEY": f"{stem}.key"}
        began = time.monotonic()
        return run(example("publish.py", "redirects", path), env), time.monotonic() - began

    def slowest_write(self, caller, key, stop):
        """Writes a key again and again. Returns the seconds of the slowest write."""
        files = [(self.files / name).read_bytes() for name in ("ca.pem", f"{caller}.key", f"{caller}.pem")]
        with grpc.secure_channel(self.env["CINNABAR_SERVER"], grpc.ssl_channel_credentials(*files)) as channel:
            grpc.channel_ready_future(channel).result(WAIT_MAX_S)
            kv, client, slowest = services.KvStub(channel), os.urandom(16), 0
            for n in itertools.count(1):
                put = messages.Op(kind=messages.Op.KIND_PUT, key=key, value=b"%d" % n)
                request = messages.WriteRequest(client_id=client, sequence=n, answered_below=n, ops=[put])
                began = time.monotonic()
                expect(kv.Write(request, timeout=WAIT_MAX_S).succeeded, True)
                slowest = max(slowest, time.monotonic() - began)
                if stop.wait(0.02):
                    return slowest


def start_nginx(stack, directory, store, user):
    """Returns the socket at which it listens."""
    address = directory / "nginx.sock"
    site = (ROOT / "examples/nginx/redirects.conf").read_text()
    site = site.replace("/run/cinnabar/kv.sock", str(store)).replace("listen 8080", f"listen unix:{address}")
    modules = [f"load_module {NGINX}/usr/lib/nginx/modules/{name}_module.so;" for name in ("ndk_http", "ngx_http_lua")]
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (directory / "nginx.conf").write_text(f"""
        {" ".join(modules)}
        {f"user {user} nogroup;" if os.geteuid() == 0 else ""}
        daemon off; worker_processes 2; pid {directory}/nginx.pid; error_log stderr; events {{}}
        http {{
            access_log off; lua_package_path "{NGINX}/usr/share/lua/5.1/?.lua;;";
            {" ".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)}
            {site}
        }}""")
    libraries = ":".join(str(path) for path in NGINX.glob("**/lib/*-linux-*"))
    command = [NGINX / "usr/sbin/nginx", "-e", "stderr", "-c", directory / "nginx.conf"]
    nginx = stack.enter_context(Process(directory / "nginx.out", command, env={"LD_LIBRARY_PATH": libraries}))
    wait_for("nginx", lambda: not nginx.lines() and (directory / "nginx.pid").exists())
    return address


class Visitor(http.client.HTTPConnection):
    def __init__(self, address):
        super().__init__("localhost")
        self.address, self.answers = address, {"old": 0, "new": 0, "wrong": 0}

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(WAIT_MAX_S)
        self.sock.connect(str(self.address))

    def visit(self, path, **headers):
        self.request("GET", path, headers=headers)
        response = self.getresponse()
        response.read()
        return response.status, response.getheader("Location")

    def hammer(self, records, switched, stop):
        while not stop.is_set():
            # Read before the request: an old answer may overlap another visitor's first new one.
            number, was_switched = random.randrange(records), switched.is_set()
            answer = self.visit(f"/page/{number}")
            if answer == (302, target("new", number)):
                switched.set()
                self.answers["new"] += 1
            elif answer == (302, target("old", number)) and not was_switched:
                self.answers["old"] += 1
            else:
                self.answers["wrong"] += 1
                if self.answers["wrong"] <= 5:
                    print(f"wrong: /page/{number} gave {answer}; switched: {was_switched}", file=sys.stderr)


def check_odd_visits(visitor):
    expect(visitor.visit("/page/0?from=mail", **{"If-None-Match": "*"}), (302, target("old", 0)))
    too_long = ("/" + "a" * 600, "/" + "+" * 8000)
    for path in ("/", "/missing", "/page/0%26at=1", "/.cinnabar?key=/page/0", "/%ff", *too_long):
        expect((path[:30], visitor.visit(path)), (path[:30], (404, None)))


def replace_under_load(store, address, records):
    """Publishes the new table. Returns the figures."""
    visitors, switched, stop = [Visitor(address) for _ in range(VISITORS)], threading.Event(), threading.Event()
    writers = {"another namespace": ("service-other", b"service/other/key"), "operator/": ("operator", b"operator/key")}

    def count(*kinds):
        return sum(visitor.answers[kind] for visitor in visitors for kind in kinds)

    def await_answers(table):
        def is_done():
            return all(visitor.answers[table] + visitor.answers["wrong"] >= MARGIN for visitor in visitors)

        wait_for(f"answers of the {table} table", lambda: is_done() or any(visit.done() for visit in visits))

    with ThreadPoolExecutor(VISITORS + len(writers)) as pool:
        try:
            visits = [pool.submit(visitor.hammer, records, switched, stop) for visitor in visitors]
            writes = {name: pool.submit(store.slowest_write, *writer, stop) for name, writer in writers.items()}
            await_answers("old")
            before = count("old", "new", "wrong")
            report, seconds = store.publish("new", records)
            during = count("old", "new", "wrong") - before
            expect(report, f"committed: 0 added, {records} changed, 0 deleted")
            await_answers("new")
        finally:
            stop.set()
    for visit in visits:
        visit.result()
    return {
        "second publish, s": round(seconds, 2),
        **{f"slowest write to {name}, ms": round(write.result() * 1000) for name, write in writes.items()},
        "answers during the publish": during,
        **{f"{kind} answers": count(kind) for kind in ("old", "new", "wrong")},
    }


def main(stack, binary, records):
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="redirects-")))
    directory.chmod(0o711)
    store = Store(stack, binary, directory)
    user = "nobody" if os.geteuid() == 0 else pwd.getpwuid(os.geteuid()).pw_name
    run([binary, "namespace", "set", "redirects", "--read-user", user], store.env)
    report, seconds = store.publish("old", records)
    expect(report, f"committed: {records} added, 0 changed, 0 deleted")
    expect(run(example("get.py", store.socket, "service/redirects//page/0")), target("old", 0))
    address = start_nginx(stack, directory, store.socket, user)
    check_odd_visits(Visitor(address))

    command = example("watch.py", store.socket, "service/redirects/")
    watch = stack.enter_context(Process(directory / "watch.out", command))
    watch_max_s = WAIT_MAX_S + records // 2000
    wait_for("the watch's listing", watch.lines, watch_max_s)
    figures = {"records": records, "user of nginx": user, "first publish, s": round(seconds, 2)}
    figures.update(replace_under_load(store, address, records))
    for name, figure in figures.items():
        print(f"{name}: {figure}", flush=True)
    expect(figures["wrong answers"], 0)
    expect(all(figures[name] for name in ("old answers", "new answers", "answers during the publish")), True)

    firsts = [(b"service/redirects//page/0", target(table, 0).encode()) for table in ("old", "new")]
    old, new = (f"{records} records, first {first}" for first in firsts)
    wait_for("the new table in the watch", lambda: new in watch.lines(), watch_max_s)
    expect(set(watch.lines()), {old, new})


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    for stop in (signal.SIGTERM, signal.SIGALRM):
        signal.signal(stop, lambda *_: sys.exit("stopped, or out of time"))
    signal.alarm(3 * WAIT_MAX_S + int(sys.argv[2]) // 500)
    with contextlib.ExitStack() as processes:
        main(processes, sys.argv[1], int(sys.argv[2]))
