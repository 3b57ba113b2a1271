"""The measured processes, ours and Valkey's, and what the kernel reports about them.

Both systems have the same methods, so that one function measures them. Settings are the defaults, except for the
quota and the rate of the namespace, and those named here.
"""

import contextlib
import os
import socket
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

from tables import NAMESPACE, Connection, command

WAIT_MAX_S = 900
# A process is idle if it uses less than this share of a processor in each of that many seconds.
IDLE_SHARE, IDLE_S = 0.05, 3
MEMORY_INTERVAL_S = 0.05
# Records in one write; `cinnabar kv import` uses the same number.
BATCH = 1024
MIB = 1 << 20


def run(*arguments, env=None):
    return subprocess.run(arguments, env=env, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextlib.contextmanager
def one_processor(*servers):
    """Runs the servers and this client on one processor. Otherwise their placement decides who answers faster."""

    def move(processors):
        threads = [int(thread) for server in servers for thread in os.listdir(f"/proc/{server.child.pid}/task")]
        for thread in [0, *threads]:
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(thread, processors)

    allowed = os.sched_getaffinity(0)
    move({min(allowed)})
    yield
    move(allowed)


class Server:
    """A process with a directory and a Unix socket for the Redis protocol."""

    def __init__(self, directory, resp_socket, arguments):
        self.directory, self.socket, self.arguments = directory, resp_socket, arguments
        self.output, self.child, self.peak_anonymous_mib = directory.with_suffix(".log"), None, 0
        directory.mkdir()

    def start(self):
        with open(self.output, "a") as file:
            self.child = subprocess.Popen(self.arguments, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        threading.Thread(target=self.watch_memory, args=[self.child], daemon=True).start()

    def stop(self):
        self.child.terminate()
        self.child.wait(WAIT_MAX_S)

    def kill(self):
        self.child.kill()
        self.child.wait()

    def watch_memory(self, child):
        """The kernel keeps no peak of anonymous memory, so it is sampled."""
        with contextlib.suppress(OSError, KeyError):
            while child.returncode is None:
                self.peak_anonymous_mib = max(self.peak_anonymous_mib, self.memory_mib("RssAnon"))
                time.sleep(MEMORY_INTERVAL_S)

    def memory_mib(self, field):
        lines = Path(f"/proc/{self.child.pid}/status").read_text().splitlines()
        return int(dict(line.split(":", 1) for line in lines)[field].split()[0]) / 1024

    def cpu_s(self):
        """Processor time, with that of children that have exited: Valkey rewrites its log in one."""
        fields = Path(f"/proc/{self.child.pid}/stat").read_text().rsplit(")", 1)[1].split()
        # The clock that clock_getcpuclockid(3) returns on Linux.
        own = time.clock_gettime(~self.child.pid << 3 | 2)
        return own + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")

    def disk_mib(self, *without):
        """Allocated blocks of the directory, without these subdirectories."""
        blocks = 0
        for path in self.directory.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                blocks += 0 if path.relative_to(self.directory).parts[0] in without else path.stat().st_blocks
        return blocks * 512 / MIB

    def wait_for(self, what, is_done, interval_s=0.005):
        deadline = time.monotonic() + WAIT_MAX_S
        while self.child.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                if is_done():
                    return
            time.sleep(interval_s)
        reason = f"waited {WAIT_MAX_S} s" if self.child.returncode is None else "exited during the wait"
        raise RuntimeError(f"{self.directory.name}: {reason} for {what}:\n{self.output.read_text()[-2000:]}")

    def call(self, *words):
        with Connection(self.socket) as connection:
            return connection.call(*words)

    def await_record(self, key, value):
        self.wait_for("the last record", lambda: self.call(b"GET", key) == value)

    def settle(self):
        """Waits for the end of the work in the background."""
        seen = []

        def is_idle():
            seen.append(self.cpu_s())
            recent = seen[-IDLE_S - 1 :]
            return len(recent) > IDLE_S and all(b - a < IDLE_SHARE for a, b in zip(recent, recent[1:]))

        self.wait_for("the end of its background work", is_idle, 1)


class Node(Server):
    """A voter or a replica."""

    def __init__(self, store, role, name, settings):
        self.address, self.admin = (f"127.0.0.1:{free_port()}" for _ in range(2))
        directory, resp_socket, stem = store.directory / name, store.sockets / name, store.issue(role, name)
        settings = {
            "cluster": "bench", "listen": self.address, "admin_listen": self.admin, "data_dir": directory,
            "resp_socket": resp_socket, "tls.ca": store.ca / "ca.pem", "tls.cert": f"{stem}.pem",
            "tls.key": f"{stem}.key", **settings,
        }
        flags = [f"--set={key}={value}" for key, value in settings.items()]
        super().__init__(directory, resp_socket, [store.binary, role, "--config", os.devnull, *flags])

    def metric(self, series):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.admin}/metrics", timeout=WAIT_MAX_S) as page:
            lines = page.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(series + " "))

    def state_mib(self):
        return self.disk_mib("log", "snapshots", "fetch")

    def copied_by(self):
        return "snapshot" if self.metric('cinnabar_replica_snapshots_total{result="installed"}') else "log replay"


class ValkeyNode(Server):
    def __init__(self, valkey, name, *flags):
        directory, resp_socket, self.port = valkey.directory / name, valkey.sockets / name, str(free_port())
        common = ["--bind", "127.0.0.1", "--port", self.port, "--unixsocket", resp_socket, "--dir", directory]
        super().__init__(directory, resp_socket, ["valkey-server", *common, "--save", "", *flags])

    def await_rewrite(self):
        marks = (b"aof_rewrite_in_progress:0", b"aof_rewrite_scheduled:0")
        self.wait_for("its rewrite", lambda: all(mark in self.call(b"INFO", b"persistence") for mark in marks), 0.1)

    def settle(self):
        self.await_rewrite()
        super().settle()

    def state_mib(self):
        """The primary's log after a rewrite, or the file that the replica received."""
        if "--appendonly" in self.arguments:
            self.call(b"BGREWRITEAOF")
            self.settle()
        return self.disk_mib()

    def copied_by(self):
        return "snapshot"


class System(contextlib.ExitStack):
    """Ends its servers at the end of a `with`."""

    def __init__(self, directory, sockets):
        super().__init__()
        self.directory, self.sockets = directory, sockets

    def launch(self, server):
        server.start()
        self.callback(server.kill)
        return server


class Cinnabar(System):
    """One voter with a namespace, and its replicas."""

    def __init__(self, directory, sockets, binary):
        super().__init__(directory, sockets)
        self.binary, self.ca = binary, directory / "ca"
        run(binary, "pki", "init", "--cluster", "bench", "--out", self.ca)

    def issue(self, role, name):
        run(self.binary, "pki", "issue", "--ca", self.ca, "--role", role, "--name", name, "--out", self.ca / name)
        return self.ca / name

    def operate(self, *arguments):
        stem = self.ca / "operator"
        files = ["--ca", self.ca / "ca.pem", "--cert", f"{stem}.pem", "--key", f"{stem}.key"]
        env = {**os.environ, "CINNABAR_HOME": str(self.directory / "home")}
        run(self.binary, *arguments, "--server", self.writer.address, *files, "--timeout", "60", env=env)

    def start_writer(self):
        self.issue("operator", "operator")
        self.writer = self.launch(Node(self, "voter", "voter", {}))
        self.writer.wait_for("its start", lambda: self.writer.metric("process_start_time_seconds"))
        self.operate("cluster", "init", self.writer.address)
        limits = ["--quota-bytes=1TiB", "--quota-records=1000000000"]
        limits += ["--records-per-second=100000000", "--bytes-per-second=16GiB"]
        self.operate("namespace", "create", NAMESPACE, "--read-user=*", *limits)
        return self.writer

    def load(self, table):
        self.operate("kv", "import", NAMESPACE, table.path)

    def replica(self, name="replica", upstream=None, **settings):
        return Node(self, "replica", name, {"upstreams": (upstream or self.writer).address, **settings})


class Valkey(System):
    """A primary that syncs every write, and a replica without a log."""

    def start_writer(self):
        flags = ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        self.writer = self.launch(ValkeyNode(self, "primary", *flags))
        self.writer.wait_for("its socket", lambda: self.writer.call(b"PING") == b"+PONG")
        return self.writer

    def load(self, table):
        """A batch is atomic, as ours is. MSET also costs Valkey less than MULTI or a pipeline."""
        with Connection(self.writer.socket) as connection:
            for first in range(0, len(table), BATCH):
                words = (word for n in range(first, min(first + BATCH, len(table))) for word in table[n])
                connection.expect(command(b"MSET", *words), b"+OK\r\n")

    def replica(self):
        return ValkeyNode(self, "replica", "--replicaof", "127.0.0.1", self.writer.port)
