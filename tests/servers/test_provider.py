"""The OpenSSL provider in `openssl`, in Apache, and in the ASYNC jobs of jobs.c."""

import concurrent.futures
import contextlib
import functools
import itertools
import re
import socket
import struct
import subprocess
import threading
from pathlib import Path

import printed
import rig
import test_plain as plain

VALGRIND = ["-q", "--error-exitcode=9", "--leak-check=full", "--show-leak-kinds=definite",
            "--errors-for-leak-kinds=definite"]
# Without -no-CAfile, it would read the system's CAs, which takes long.
S_SERVER = ["openssl", "s_server", "-www", "-no-CAfile"]
# Half of a job's stack. The rest is for libssl and the server.
STACK_BYTES_MAX = 16 << 10
# Idle connections of one process.
IDLE_MAX = 32


@functools.cache
def driver():
    headers = [f"-I{path}" for pattern in ("usr/include", "usr/include/*-linux-*")
               for path in (rig.TOOLS / "nginx-dev").glob(pattern)]
    rig.run(rig.program("cc"), "-Wall", "-Werror", *headers, "-o", rig.directory() / "jobs",
            rig.ROOT / "tests/servers/jobs.c", "-l:libcrypto.so.3")
    return rig.directory() / "jobs"


def sockets(server, family):
    """The number of a server's descriptors that are sockets of the family `unix` or `tcp`."""
    rows = Path(f"/proc/net/{family}").read_text().splitlines()[1:]
    names, count = {f"socket:[{row.split()[6 if family == 'unix' else 9]}]" for row in rows}, 0
    for link in (link for pid in server.pids() for link in Path(f"/proc/{pid}/fd").glob("*")):
        with contextlib.suppress(OSError):
            count += str(link.readlink()) in names
    return count


class OneApache(printed.Apache):
    """One worker process, so that its memory can be compared."""

    def configure(self, *sites):
        super().configure(*sites)
        more = "ServerLimit 1\nStartServers 1\nThreadsPerChild 50\nMaxRequestWorkers 50\nMinSpareThreads 1\n"
        self.config.write_text(self.config.read_text() + more)


class Provider(rig.Case):
    def stub(self, site, edge_socket=None):
        return self.write(f"{site.name}.pem", site.chain + rig.stub(site, edge_socket))

    def s_server(self, *options, settings=""):
        port = rig.free_port()
        command = [*S_SERVER, "-accept", f"127.0.0.1:{port}", *options]
        return self.serve(command, port, env=self.provider(settings))

    def openssl(self, *arguments, settings=""):
        """The output of a command that must fail, and not by a signal."""
        done = subprocess.run(["openssl", *map(str, arguments)], env=self.provider(settings), capture_output=True,
                              stdin=subprocess.DEVNULL, text=True, errors="replace", timeout=rig.WAIT_MAX_S)
        self.assertGreater(done.returncode, 0, (arguments, done.stderr))
        return done.stderr

    def jobs(self, file, *commands, settings="", under=()):
        return rig.run(*under, driver(), file, *commands, env=self.provider(settings), stdin=subprocess.DEVNULL)

    def s_client(self, server, *options):
        return rig.run("openssl", "s_client", "-connect", f"127.0.0.1:{server.port}", "-CAfile", rig.ca(),
                       "-verify_return_error", *options, input="")

    def liar(self, answer):
        """The socket of a node that responds with `answer(id)`."""
        path = self.dir / f"{len(list(self.dir.iterdir()))}.sock"
        listener = self.enterContext(socket.create_server(str(path), family=socket.AF_UNIX))
        self.addCleanup(listener.shutdown, socket.SHUT_RDWR)

        def serve():
            with contextlib.suppress(OSError):
                while True:
                    with listener.accept()[0] as connection:
                        body = answer(plain.decode(connection.recv(4096)[8:])[1][0])
                        connection.sendall(len(body).to_bytes(4, "big") + body)

        threading.Thread(target=serve, daemon=True).start()
        return path

    def test_stubs_and_uris_serve_every_kind_of_key_in_both_versions_at_both_nodes(self):
        def check(site, server):
            for version in rig.VERSIONS:
                self.assertEqual(rig.visit(server.port, site.name, version).certificate, site.der)
            self.assertEqual(server.keys_in_memory([site]), [])

        # With -async, s_server sleeps for a second at each pause.
        with concurrent.futures.ThreadPoolExecutor(16) as threads:
            checks = []
            for site, edge in itertools.product(self.system.sites(), self.system.edges):
                uri = f"cinnabar:{site.name}"
                by_stub = self.s_server("-cert", self.stub(site, edge.socket), "-async")
                by_uri = self.s_server("-cert", uri, "-key", uri, settings=f"socket = {edge.socket}")
                checks += [threads.submit(check, site, server) for server in (by_stub, by_uri)]
            for done in checks:
                done.result()

    def test_a_client_gets_each_scheme_that_the_node_signs(self):
        ecdsa = ["ECDSA+SHA256", "ECDSA+SHA384", "ECDSA+SHA512"]
        rsa = [f"{padding}+SHA{bits}" for padding in ("RSA", "RSA-PSS") for bits in (256, 384, 512)]
        for kind, schemes in ("p256", ecdsa), ("p384", ecdsa), ("rsa", rsa):
            stub = self.stub(self.system.site(kind), self.system.remote.socket)
            server = self.s_server("-cert", stub, "-groups", "P-256")
            for scheme in schemes:
                # The node does not sign with SHA-224, so the server must take the client's second choice.
                offer = f"{schemes[0].replace('256', '224')}:{scheme}"
                self.assertIn("Peer signing digest: {1}\nPeer signature type: {0}\n".format(*scheme.split("+")),
                              self.s_client(server, "-tls1_2", "-sigalgs", offer))

    def test_the_servers_own_keys_and_key_exchanges_are_untouched(self):
        ours = self.stub(self.system.site("ed25519"), self.system.holder.socket)
        for kind in rig.KINDS:
            own = rig.Site(kind)
            server = self.s_server("-cert", ours, "-dcert", own.certificate, "-dkey", own.key, settings="socket = /no")
            scheme = {"p256": "ECDSA+SHA256", "p384": "ECDSA+SHA384", "rsa": "RSA-PSS+SHA256"}.get(kind, kind)
            with self.system.holder.silent():
                for version, group in ("-tls1_3", "P-256"), ("-tls1_3", "X25519"), ("-tls1_2", "P-521:P-256:P-384"):
                    self.assertIn(own.chain, self.s_client(server, version, "-groups", group, "-sigalgs", scheme))
            self.assertEqual(server.keys_in_memory([own]), [own.name], "the search finds a key that is there")
            rig.run("openssl", "req", "-x509", "-newkey", *rig.KINDS[kind], "-noenc", "-subj", "/CN=own", "-keyout",
                    self.dir / "new.key", "-CA", own.certificate, "-CAkey", own.key, env=self.provider())

    def test_nothing_but_handshakes_gets_signed(self):
        text, empty = self.write("text", "x" * 32), self.write("empty", "")
        for site in self.system.sites():
            stub = self.stub(site, self.system.holder.socket)
            reason = "neither a TLS 1.3 CertificateVerify" if site.kind == "ed25519" else "signs only TLS handshakes"
            self.assertIn(reason, self.openssl("pkeyutl", "-sign", "-rawin", "-inkey", stub, "-in", text))
            self.openssl("dgst", "-sign", stub, empty)
            self.openssl("pkeyutl", "-sign", "-inkey", stub, "-in", text)
            self.openssl("pkeyutl", "-decrypt", "-inkey", stub, "-in", text)
            self.openssl("req", "-new", "-subj", "/CN=thief", "-key", stub)
            self.openssl("pkey", "-in", stub)

    def test_jobs_pause_together_and_a_restart_fails_no_signature(self):
        edge, site = self.system.remote, self.system.site()
        stub, settings = self.stub(site, edge.socket), "timeout_ms = 30000"
        server = self.s_server("-cert", stub, settings=settings)
        rig.visit(server.port, site.name)
        with edge.silent():
            jobs = self.serve([driver(), stub, "jobs", "block"], env=self.provider(settings))
            rig.wait_for("the pauses", lambda: "paused 8" in jobs.output())
            visitor = self.enterContext(rig.hello(server.port, site.name, "1.2"))
            edge.restart(kill=True)
        self.assertEqual(jobs.child.wait(rig.WAIT_MAX_S), 0)
        self.assertEqual(jobs.output(), "paused 8\njobs 8\nblock 1\n")
        self.assertEqual(visitor.recv(1), b"\x16", "a handshake record, and no alert")
        visitor.close()
        rig.visit(server.port, site.name)

    def test_a_silent_node_costs_the_deadline_and_an_abandoned_job_no_descriptor(self):
        edge, site = self.system.holder, self.system.site()
        with edge.silent():
            output = self.jobs(self.stub(site, edge.socket), "block", "jobs", "abandon", settings="timeout_ms = 500")
        reason = f"edge node did not respond in time.*timeout_ms is 500 .shop/{site.id} at {edge.socket}"
        self.assertEqual(len(re.findall(f"remote_cinnabar.*{reason}", output)), 9, output)
        self.assertEqual(re.sub(".*:error:.*\n", "", output), "block 0\npaused 8\njobs 0\npaused 8\nabandon 0\n")

    def test_the_reason_is_on_the_error_stack(self):
        site, edge, unknown = self.system.site(), self.system.holder, rig.Site()
        unknown.id = "0" * 32
        self.assertRegex(self.jobs(self.stub(unknown, edge.socket), "block"), f"rejected the request.*{unknown.id}")
        self.assertRegex(self.jobs(self.stub(site), "block", settings="socket = /no\ntimeout_ms = 50"),
                         "edge node is unreachable.*No such file.* at /no")
        for uri, reason in [("no.shop.example", "no certificate for this name"), ("shop/1f", "outside a stub"),
                            (f"{site.name}?kind=rsa", "no certificate"), ("a?pin=1", "the parameters are")]:
            self.assertIn(reason, self.openssl("pkey", "-in", f"cinnabar:{uri}", settings=f"socket = {edge.socket}"))
        unknown.id = ""
        self.assertIn("invalid cinnabar stub", self.jobs(self.stub(unknown)))
        self.assertIn("timeout_ms must be a number", self.jobs(self.stub(site), settings="timeout_ms = 5s"))

    def test_no_response_overflows_the_stack_of_a_job(self):
        def outcome(number, fields):
            return self.liar(lambda identifier: plain.encode({1: identifier, number: plain.encode(fields)}))

        for path, expected in [
            (self.system.remote.socket, r"\d\n$"),
            (outcome(plain.REJECTION, {1: 1, 2: b"long " * 999}), "rejected the request.*long long.*shop/"),
            (outcome(plain.SIGNATURE, {1: bytes(257)}), "invalid response.*257 bytes"),
            (self.liar(lambda _: b"\x7b" * 999), "invalid response"),
        ]:
            with self.subTest(expected):
                output = self.jobs(self.stub(self.system.site("rsa"), path), "stack")
                self.assertRegex(output, expected)
                self.assertLess(int(re.search(r"stack (\d+)", output)[1]), STACK_BYTES_MAX)

    def test_a_child_uses_and_closes_no_descriptor_of_its_parent(self):
        stub = self.stub(self.system.site(), self.system.holder.socket)
        self.assertEqual(self.jobs(stub, "block", "fork"), "block 1\nfork 2\n")

    def test_valgrind_finds_no_error_and_no_leak(self):
        edge, valgrind = self.system.remote, [rig.program("valgrind"), *VALGRIND]
        with self.system.distance(200):
            output = self.jobs(self.stub(self.system.site(), edge.socket), "jobs", "block", "abandon", under=valgrind,
                               settings="timeout_ms = 30000")
        self.assertRegex(output, r"^paused 8\njobs 8\nblock 1\npaused 8\nabandon -\d+\n$")
        site, port = self.system.site("rsa"), rig.free_port()
        uri = f"cinnabar:{site.name}?socket={edge.socket}"
        # The first connection is the probe of the port.
        server = self.serve([*valgrind, *S_SERVER, "-async", "-naccept", 4, "-accept",
                             f"127.0.0.1:{port}", "-cert", uri, "-key", uri], port, env=self.provider())
        rig.hello(port, site.name).close()
        for version in rig.VERSIONS:
            rig.visit(port, site.name, version)
        self.assertEqual(server.child.wait(rig.WAIT_MAX_S), 0, server.output())

    def test_apache_logs_the_reason_and_leaks_nothing_for_visitors_who_leave(self):
        edge, site, gone = self.system.remote, self.system.site(), self.system.upload()
        stack = self.enterContext(contextlib.ExitStack())
        apache = OneApache(stack, edge, stack.enter_context(printed.origin()), [site, gone])
        server, log = apache.process, apache.dir / "var/log/apache2/error.log"

        def leave():
            """40 visitors close or reset while their signatures are awaited. Returns the memory afterwards."""
            before = log.read_text().count("AH01998")  # Apache's code for a failed handshake
            with edge.silent():
                visitors = [rig.hello(apache.port, site.name, version) for version in [*rig.VERSIONS] * 20]
                rig.wait_for("the requests", lambda: sockets(server, "unix") >= len(visitors))
                for number, visitor in enumerate(visitors):
                    visitor.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", number // 2 % 2, 0))
                    visitor.close()
            rig.wait_for("the failed handshakes", lambda: log.read_text().count("AH01998") >= before + len(visitors))
            return server.memory_kib()

        memory = [leave() for _ in range(12)]
        rig.wait_for("only the listeners", lambda: sockets(server, "tcp") == len(server.pids()))
        self.assertLessEqual(sockets(server, "unix"), IDLE_MAX)
        self.assertLess(memory[-1] - memory[5], 6 * 40 * 4, f"4 KiB for each visitor: {memory}")
        self.assertEqual(rig.visit(apache.port, site.name).status, 200)
        self.system.delete(gone)
        rig.wait_for("the deletion", lambda: not rig.serves(apache.port, gone))
        rig.wait_for("the reason", lambda: re.search(f"edge node rejected the request.*{gone.id}", log.read_text()))
