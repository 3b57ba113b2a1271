"""Debian's nginx with the module in edge/nginx. Every test ends with a check of the error log and of the exit."""

import concurrent.futures
import contextlib
import itertools
import os
import re
import signal
import socket
import ssl
import struct
import threading
import time

import rig
import test_plain as plain
from test_plain import CERTIFICATES, CHANGED, FOUND, REJECTION, SIGN, WATCH, decode, encode

UNKNOWN_NAME, INTERNAL_ERROR = "UNRECOGNIZED_NAME", "INTERNAL_ERROR"
STALE, INTERNAL = 7, 9


class Relay:
    """A socket in front of an edge node. It records requests, and can hold them or answer lookups itself."""

    def __init__(self, path, edge):
        self.path, self.edge, self.listener = path, edge, socket.create_server(str(path), family=socket.AF_UNIX)
        path.chmod(0o666)
        # `answers` maps a name to a function from the request's id to the bytes of the response.
        self.names, self.signatures, self.watches, self.answers = [], 0, 0, {}
        self.holds, self.held, self.lock = None, [], threading.Lock()
        self.spawn(self.accept)

    @staticmethod
    def spawn(work, *sockets):
        def run():
            with contextlib.suppress(OSError):
                work(*sockets)
            for each in sockets:
                with contextlib.suppress(OSError), each:
                    each.shutdown(socket.SHUT_RDWR)

        threading.Thread(target=run, daemon=True).start()

    def accept(self):
        with self.listener:
            while True:
                worker, node = self.listener.accept()[0], plain.Client(self.edge, b"")
                self.spawn(self.requests, worker, node)
                self.spawn(self.responses, worker, node)

    def responses(self, worker, node):
        while data := node.recv(1 << 16):
            worker.sendall(data)

    def requests(self, worker, node):
        node.sendall(worker.recv(4, socket.MSG_WAITALL))
        while length := worker.recv(4, socket.MSG_WAITALL):
            message = worker.recv(int.from_bytes(length, "big"), socket.MSG_WAITALL)
            fields = decode(message)
            name = decode(fields[CERTIFICATES][0])[1][0].decode() if CERTIFICATES in fields else None
            with self.lock:
                self.names += [name] if name else []
                self.signatures += SIGN in fields
                self.watches += WATCH in fields
                if name in self.answers:
                    worker.sendall(self.answers[name](fields[1][0]))
                elif self.holds in fields:
                    self.held.append((node, length + message))
                else:
                    node.sendall(length + message)

    @contextlib.contextmanager
    def holding(self, call):
        self.holds = call
        try:
            yield
        finally:
            self.release(None)

    def release(self, then_hold):
        with self.lock:
            for node, frame in self.held:
                with contextlib.suppress(OSError):
                    node.sendall(frame)
            self.holds, self.held = then_hold, []

    def wait_until_held(self, count):
        rig.wait_for(f"{count} open requests", lambda: len(self.held) >= count)


def framed(message):
    return len(message).to_bytes(4, "big") + message


def own(site):
    return f"ssl_certificate {site.certificate}; ssl_certificate_key {site.key};"


class Nginx(rig.Case):
    def relay(self, name="relay.sock"):
        relay = Relay(self.dir / name, self.system.holder)
        self.addCleanup(relay.listener.shutdown, socket.SHUT_RDWR)
        return relay

    def configure(self, edge_socket, *servers, listen="", http="", main="", events=""):
        """One worker. Each of `servers` is the content of a block; the first is the default server."""
        assert rig.paths.nginx_module.exists(), "the module is missing: run make nginx-module"
        self.port, self.log = rig.free_port(), self.dir / "error.txt"
        blocks = "".join(f"server {{ listen 127.0.0.1:{self.port} ssl {listen if at == 0 else ''}; {server}\n"
                         "return 200 '$server_name $server_protocol $proxy_protocol_addr $ssl_client_verify'; }\n"
                         for at, server in enumerate(servers or [""]))
        temporary = "".join(f"{kind}_temp_path tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        config = self.write("nginx.conf", f"""
            load_module {rig.paths.nginx_module}; daemon off; pid nginx.pid; error_log {self.log} info; {main}
            events {{ {events} }}
            http {{
                access_log off; {temporary} cinnabar {edge_socket}; {http}
                ssl_protocols TLSv1.2 TLSv1.3; ssl_ciphers ECDHE+AESGCM; ssl_prefer_server_ciphers on;
                ssl_ecdh_curve prime256v1:X25519:secp384r1;
                {blocks}
            }}""")
        if not (self.dir / "remote_cinnabar.so").exists():
            (self.dir / "remote_cinnabar.so").symlink_to(rig.paths.provider)
        return [rig.program("nginx"), "-p", self.dir, "-c", config]

    def start(self, *arguments, **options):
        command = self.configure(*arguments, **options)
        self.nginx, self.expected_errors = self.serve(command, self.port, env={"OPENSSL_MODULES": self.dir}), []
        self.addCleanup(self.stop)
        self.threads = self.enterContext(concurrent.futures.ThreadPoolExecutor(64))

    def stop(self):
        """A graceful exit shows that no connection and no timer is left."""
        self.nginx.child.send_signal(signal.SIGQUIT)
        self.assertEqual(self.nginx.child.wait(rig.WAIT_MAX_S), 0)
        log = self.log.read_text()
        self.assertEqual(set(re.findall(r"worker process \d+ exited (.*)", log)), {"with code 0"}, log[-3000:])
        errors = re.findall(r".*\[(?:error|crit|alert|emerg)\].*", log)
        self.assertEqual([line for line in errors if not any(text in line for text in self.expected_errors)], [])
        self.assertEqual([text for text in self.expected_errors if text not in log], [], log[-3000:])

    def visit(self, name, *how, **options):
        return rig.visit(self.port, name, *how, **options)

    def serves(self, site, name=None):
        for version in rig.VERSIONS:
            visit = self.visit(name or site.name, version)
            self.assertEqual((visit.certificate, visit.status), (site.der, 200), (site.name, version))

    def refuses(self, name, alert, *how, **options):
        with self.assertRaisesRegex(ssl.SSLError, alert):
            self.visit(name, *how, **options)

    def visitors(self, site, count):
        """Starts visits in both versions. Returns a function that checks their results."""
        visits = [self.threads.submit(self.visit, site.name, ["1.3", "1.2"][at % 2]) for at in range(count)]
        return lambda: self.assertEqual(sum(visit.result().certificate == site.der for visit in visits), count)

    def s_client(self, name, *options):
        return rig.run("openssl", "s_client", "-connect", f"127.0.0.1:{self.port}", "-servername", name, "-CAfile",
                       rig.ca(), "-verify_return_error", "-ign_eof", *options, input="GET / HTTP/1.0\r\n\r\n")

    def curl(self, name, *options):
        return rig.run(rig.program("curl"), "-sS", "--cacert", rig.ca(), "--connect-to", f"::127.0.0.1:{self.port}",
                       *options, f"https://{name}/")

    def watch(self, edge):
        """Returns a function that waits until the edge node reports a change of a site."""
        watcher = self.enterContext(plain.Client(edge))
        watcher.call(WATCH, {})

        def wait(site, is_done):
            def answer():
                with plain.Client(edge) as client:
                    found = client.call(CERTIFICATES, {1: site.name.encode()})[2]
                return [decode(certificate)[5][0] for certificate in found.get(1, [])]

            while watcher.response()[1] != CHANGED or not is_done(answer()):
                pass

        return wait

    # === certificates ===

    def test_every_kind_of_key_serves_both_versions_and_stays_out_of_memory(self):
        fallback = rig.Site()
        self.start(self.system.remote.socket, own(fallback))
        for site in self.system.sites():
            self.serves(site)
        self.serves(fallback)
        self.assertEqual(self.nginx.keys_in_memory([fallback, *self.system.sites()]), [fallback.name])

    def test_a_last_certificate_with_sha1_is_left_out_and_another_one_stays(self):
        self.start(self.system.holder.socket)
        for digest, sent in ("-sha1", 1), ("-sha256", 2):
            site = self.system.add(rig.cross_sign(rig.Site(), digest))
            self.addCleanup(self.system.delete, site)
            rig.wait_for("the upload", lambda: self.system.holder.signs(site))
            self.assertEqual(self.s_client(site.name, "-showcerts").count("BEGIN CERTIFICATE"), sent)

    def test_a_name_has_a_wildcard_or_several_certificates(self):
        wildcard = self.system.upload("p256", ["*.nginx.shop.example"], wait=False)
        rsa, ecdsa = (self.system.upload(kind, ["both.nginx.shop.example"], wait=False) for kind in ("rsa", "p384"))
        rig.wait_for("the uploads", lambda: all(map(self.system.holder.signs, (wildcard, rsa, ecdsa))))
        self.start(self.system.holder.socket)
        self.serves(wildcard, "Any.NGINX.shop.example")
        self.refuses("too.deep.nginx.shop.example", UNKNOWN_NAME)
        for version in "-tls1_3", "-tls1_2":
            for site, schemes in (rsa, "RSA-PSS+SHA256"), (ecdsa, "ECDSA+SHA384"):
                self.assertIn(site.chain, self.s_client(site.name, version, "-sigalgs", schemes))
        self.assertIn(rsa.chain, self.s_client(rsa.name + ".", "-tls1_2", "-sigalgs", "RSA+SHA256"))

    def test_upload_renewal_minimum_version_and_deletion_need_no_reload(self):
        name, edge = "changes.shop.example", self.system.holder
        self.start(edge.socket)
        wait = self.watch(edge)

        # The visit before each change leaves an answer in the cache, and the first visit after it counts.
        self.refuses(name, UNKNOWN_NAME)
        site = self.system.upload("p256", [name], wait=False)
        wait(site, lambda chains: chains == [site.der])
        self.serves(site)
        sessions = {version: self.visit(name, version).session for version in rig.VERSIONS}

        site = self.system.renew(site)
        wait(site, lambda chains: chains == [site.der])
        for version, session in sessions.items():
            visit = self.visit(name, version, session)
            self.assertEqual((visit.certificate, visit.resumed), (site.der, False))
            sessions[version] = visit.session

        self.system.operate("cert", "replace", rig.ZONE, site.id, "--min-tls-version", "1.3")
        wait(site, bool)
        self.refuses(name, "PROTOCOL_VERSION", "1.2")
        self.refuses(name, "PROTOCOL_VERSION", "1.2", sessions["1.2"])
        session = self.visit(name).session
        self.serves(self.system.site())

        self.system.delete(site)
        wait(site, lambda chains: not chains)
        self.refuses(name, UNKNOWN_NAME, "1.3", session)

    def test_each_server_block_has_its_edge_node_and_its_own_certificate(self):
        site, relay = self.system.site(), self.relay()
        fallback, off, variable = rig.Site(), rig.Site("rsa"), rig.Site()
        self.write(f"{variable.name}.pem", variable.chain + variable.key.read_text())
        self.start(self.system.holder.socket, "",
                   f"server_name ~^p256\\. {fallback.name}; cinnabar {relay.path}; {own(fallback)}",
                   f"server_name {off.name} rsa.shop.example; cinnabar off; {own(off)}",
                   f"server_name {variable.name}; ssl_certificate $ssl_server_name.pem;"
                   "ssl_certificate_key $ssl_server_name.pem;",
                   "server_name bare.example; cinnabar off;")
        for each in site, fallback, off, variable, self.system.site("p384"):
            self.serves(each)
        self.assertEqual((set(relay.names), relay.signatures), ({site.name, fallback.name}, 2))
        self.assertIn(off.chain, self.s_client(self.system.site("rsa").name))
        # For an address, the client sends no name.
        for name, version in itertools.product(["unknown.example", "bare.example", "-", "127.0.0.1"], rig.VERSIONS):
            self.refuses(name, UNKNOWN_NAME, version)

    def test_a_wrong_configuration_is_refused_with_the_reason(self):
        for edge_socket, http, modules, reason in [
            ("edge.sock", "", self.dir, "absolute path"),
            ("/" + "a" * 108, "", self.dir, "too long"),
            ("/a", "cinnabar_cache 0;", self.dir, "equal to or greater than 1"),
            ("/a", "ssl_early_data on;", self.dir, "turn it off"),
            ("/a", "", self.dir / "missing", "install remote_cinnabar.so"),
        ]:
            with self.assertRaisesRegex(AssertionError, reason):
                rig.run(*self.configure(edge_socket, http=http), "-t", env={"OPENSSL_MODULES": modules})

    # === TLS and HTTP ===

    def test_http2_and_the_proxy_protocol_work(self):
        self.start(self.system.remote.socket, "server_name a;", listen="http2 proxy_protocol")
        # The rig's probe of the port sends nothing.
        self.expected_errors = ['broken header: ""']
        for version in "1.3", "1.2":
            body = self.curl(self.system.site().name, "--haproxy-protocol", "--tls-max", version)
            self.assertEqual(body, "a HTTP/2.0 127.0.0.1 NONE")

    def test_a_hello_may_be_repeated_or_come_in_pieces(self):
        site = self.system.site()
        self.start(self.system.remote.socket)
        output = self.s_client(site.name, "-groups", "X448:P-256", "-msg", "-sess_out", self.dir / "session")
        self.assertEqual((output.count("ClientHello"), output.count("200 OK")), (2, 1))
        output = self.s_client(site.name, "-groups", "X448:P-256", "-msg", "-sess_in", self.dir / "session")
        self.assertEqual((output.count("ClientHello"), output.count("Reused,"), output.count("200 OK")), (2, 1, 1))
        for version in rig.VERSIONS:
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            tls = rig.client(version).wrap_bio(incoming, outgoing, server_hostname=site.name)
            with socket.create_connection(("127.0.0.1", self.port), rig.WAIT_MAX_S) as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while not tls.version():
                    with contextlib.suppress(ssl.SSLWantReadError):
                        tls.do_handshake()
                    while piece := outgoing.read(67):
                        connection.sendall(piece)
                        # When the worker has answered this visitor, it has read the piece.
                        self.refuses("unknown.shop.example", UNKNOWN_NAME)
                    if not tls.version():
                        incoming.write(connection.recv(1 << 16) or self.fail("nginx has closed the connection"))
            self.assertEqual(tls.getpeercert(binary_form=True), site.der)

    def test_a_ticket_resumes_without_a_signature_and_only_for_its_name(self):
        self.resumes(["one.shop.example", "two.shop.example"], "")

    def test_a_cached_session_resumes_without_a_signature_and_only_for_its_name(self):
        self.resumes(["three.shop.example", "four.shop.example"],
                     "ssl_session_tickets off; ssl_session_cache shared:sessions:1m;")

    def resumes(self, names, settings):
        site, relay = self.system.upload("p256", names), self.relay()
        self.start(relay.path, "", f"server_name {names[1]};", http=settings)
        for version, (name, other) in itertools.product(rig.VERSIONS, itertools.permutations(site.names)):
            session, before = self.visit(name, version).session, relay.signatures
            again = self.visit(name, version, session)
            self.assertEqual((again.resumed, relay.signatures), (True, before), (name, version))
            self.assertFalse(self.visit(other, version, self.visit(name, version).session).resumed)

    def test_a_server_block_verifies_client_certificates(self):
        guarded, public, member = self.system.site(), self.system.site("rsa"), rig.Site()
        self.start(self.system.remote.socket, "",
                   f"server_name {guarded.name}; ssl_verify_client on; ssl_client_certificate {rig.ca()};")
        for version, number in rig.VERSIONS.items():
            context = ssl.create_default_context(cafile=rig.ca())
            context.maximum_version = number
            context.load_cert_chain(member.certificate, member.key)
            first = self.visit(guarded.name, context=context)
            again = self.visit(guarded.name, session=first.session, context=context)
            self.assertEqual((first.status, again.status, again.resumed), (200, 200, True))
            stranger = self.visit(guarded.name, version, self.visit(public.name, version).session)
            self.assertEqual((stranger.status, stranger.resumed), (400, False))

    # === waiting ===

    def test_one_worker_has_many_lookups_and_signatures_open(self):
        site, cached, relay = self.system.site(), self.system.site("ed25519"), self.relay()
        self.start(relay.path, "", f"server_name {cached.name}; cinnabar {self.system.holder.socket};")
        with relay.holding(SIGN):
            check = self.visitors(site, 40)
            relay.wait_until_held(40)
            self.serves(cached)
        check()
        with relay.holding(CERTIFICATES):
            visits = [self.threads.submit(self.refuses, f"{at}.shop.example", UNKNOWN_NAME) for at in range(40)]
            relay.wait_until_held(32)
            self.serves(cached)
            self.assertEqual(len(relay.held), 32)
        self.assertEqual([visit.result() for visit in visits], [None] * 40)

    def test_an_established_connection_has_only_its_own_descriptor(self):
        site = self.system.site()
        self.start(self.system.holder.socket)
        self.serves(site)
        rig.wait_for("nginx to close", lambda: not self.connections())
        before = self.nginx.descriptors()
        for _ in range(8):
            visitor = socket.create_connection(("127.0.0.1", self.port), rig.WAIT_MAX_S)
            self.enterContext(rig.client("1.3").wrap_socket(visitor, server_hostname=site.name))
        self.assertEqual(self.nginx.descriptors(), before + 8)

    def test_a_far_signature_does_not_delay_a_near_one(self):
        far, near = self.system.site(), self.system.site("ed25519")
        self.start(self.system.remote.socket, "", f"server_name {near.name}; cinnabar {self.system.holder.socket};")
        self.serves(far)
        with self.system.distance(1000), rig.hello(self.port, far.name) as first:
            self.serves(near)
            first.setblocking(False)
            self.assertRaises(BlockingIOError, first.recv, 1)
            self.visitors(far, 20)()

    def test_a_stub_in_a_server_without_the_module_does_not_block(self):
        site, other, relay = self.system.site(), self.system.site("p384"), self.relay()
        stub = self.write("stub.pem", site.chain + rig.stub(site, relay.path))
        block = f"server_name {site.name}; cinnabar off; ssl_certificate {stub}; ssl_certificate_key {stub};"
        self.start(self.system.holder.socket, "", block)
        self.serves(other)
        with relay.holding(SIGN):
            check = self.visitors(site, 2)
            relay.wait_until_held(2)
            self.serves(other)
        check()

    def test_a_lookup_that_has_spent_its_time_in_the_queue_does_not_end_the_connection(self):
        relay = self.relay()
        self.start(relay.path)
        self.expected_errors = ["lookup timed out"]
        with relay.holding(CERTIFICATES):
            for number in range(32):
                self.enterContext(rig.hello(self.port, f"{number}.queue.example"))
            relay.wait_until_held(32)
            last = self.enterContext(rig.hello(self.port, "last.queue.example"))
            time.sleep(2)
            relay.release(CERTIFICATES)
            self.assertEqual(last.recv(1), b"\x15")
        self.serves(self.system.site())
        self.assertEqual(relay.watches, 1)

    def test_a_full_worker_still_gets_its_signatures(self):
        site, relay = self.system.site(), self.relay()
        # The listener, the master and the edge node take three connections.
        self.start(relay.path, events="worker_connections 4;")
        with relay.holding(SIGN):
            check = self.visitors(site, 1)
            relay.wait_until_held(1)
        check()

    def test_a_silent_or_missing_edge_node_fails_only_its_own_handshakes(self):
        (silent, unsigned, missing, _), fallback, off = self.system.sites(), rig.Site(), rig.Site()
        relay, later = self.relay(), self.dir / "later.sock"
        self.start(self.system.remote.socket, "", f"server_name {fallback.name}; {own(fallback)}",
                   f"server_name {off.name}; cinnabar off; {own(off)}",
                   f"server_name {unsigned.name}; cinnabar {relay.path};",
                   f"server_name {missing.name}; cinnabar {later};")
        self.expected_errors = ["lookup timed out", "did not respond in time", "cannot connect: No such file"]
        with self.system.remote.silent(), relay.holding(SIGN):
            visits = [self.threads.submit(self.refuses, site.name, INTERNAL_ERROR, version)
                      for site in (silent, unsigned, missing) for version in rig.VERSIONS]
            check = self.visitors(fallback, 1)
            relay.wait_until_held(2)
            self.serves(off)
            self.assertFalse(any(visit.done() for visit in visits))
            self.assertEqual([visit.result() for visit in visits], [None] * 6)
            check()
        self.serves(unsigned)
        self.serves(silent)
        later.symlink_to(self.system.holder.socket)
        # The module tries to connect at most every 25 ms.
        time.sleep(0.05)
        self.serves(missing)

    def test_visitors_who_leave_leak_nothing(self):
        site, relay, numbers = self.system.site(), self.relay(), itertools.count()
        self.start(relay.path, http="cinnabar_cache 4;")

        def leave(call, names):
            with relay.holding(call):
                visitors = [rig.hello(self.port, name, ["1.3", "1.2"][at % 2]) for at, name in enumerate(names)]
                relay.wait_until_held(len(visitors))
                for at, visitor in enumerate(visitors):
                    # Every other pair sends a reset.
                    visitor.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", at // 2 % 2, 0))
                    visitor.close()
            rig.wait_for("nginx to close", lambda: not self.connections())

        def rounds(count):
            for _ in range(count):
                leave(CERTIFICATES, [f"{next(numbers)}.left.shop.example" for _ in range(24)])
                leave(SIGN, [site.name] * 24)
            return self.nginx.descriptors(), self.nginx.memory_kib()

        self.system.upload("p256", ["*.left.shop.example"])
        (descriptors, memory), (_, memory_after) = rounds(2), rounds(5)
        rig.wait_for("the descriptors to close", lambda: self.nginx.descriptors() <= descriptors)
        # These are 240 visitors, and one paused job has a stack of 32 KiB.
        self.assertLess(memory_after - memory, 256)

    def connections(self):
        """The visitors' sockets that nginx has open: all TCP sockets but the listener."""
        worker = self.nginx.pids()[-1]
        found = 0
        for descriptor in os.listdir(f"/proc/{worker}/fd"):
            with contextlib.suppress(OSError):
                found += os.getxattr(f"/proc/{worker}/fd/{descriptor}", "system.sockprotoname").startswith(b"TCP")
        return found - 1

    def test_a_timeout_closes_a_waiting_handshake(self):
        site, relay = self.system.site(), self.relay()
        self.start(relay.path, http="client_header_timeout 300ms;")
        with relay.holding(CERTIFICATES), rig.hello(self.port, site.name) as visitor:
            self.assertEqual(visitor.recv(1), b"")
        with relay.holding(SIGN):
            visitor = self.enterContext(rig.hello(self.port, site.name))
            relay.wait_until_held(1)
            with socket.create_connection(("127.0.0.1", self.port), rig.WAIT_MAX_S) as later:
                self.assertEqual(later.recv(1), b"")
            # Its timer has expired, but its job is paused.
            self.assertEqual(self.connections(), 1)
        rig.wait_for("nginx to close", lambda: not self.connections())

    def test_a_reload_lets_waiting_handshakes_finish(self):
        site, relay = self.system.site(), self.relay()
        self.start(relay.path)
        for reloads, (call, requests) in enumerate([(CERTIFICATES, 1), (SIGN, 6)], 1):
            with relay.holding(call):
                check = self.visitors(site, 6)
                relay.wait_until_held(requests)
                rig.wait_for("the visitors", lambda: self.connections() == 6)
                self.nginx.child.send_signal(signal.SIGHUP)
                rig.wait_for("the reload", lambda: self.log.read_text().count("gracefully shutting down") == reloads)
                self.assertEqual(len(self.nginx.pids()), 3)
            check()
            rig.wait_for("the old worker to exit", lambda: len(self.nginx.pids()) == 2)
        self.serves(site)

    def test_a_shutdown_timeout_closes_waiting_handshakes(self):
        site, relay, other = self.system.site(), self.relay(), self.relay("other.sock")
        self.start(relay.path, "", f"server_name a; cinnabar {other.path};", main="worker_shutdown_timeout 1ms;")
        with relay.holding(SIGN), other.holding(CERTIFICATES):
            signing, looking = (self.enterContext(rig.hello(self.port, name)) for name in (site.name, "a"))
            relay.wait_until_held(1)
            other.wait_until_held(1)
            self.nginx.child.send_signal(signal.SIGHUP)
            self.assertEqual(looking.recv(1), b"")
        rig.wait_for("the old worker to exit", lambda: "exited with code 0" in self.log.read_text())
        self.serves(site)

    def test_a_restart_of_the_edge_node_fails_no_handshake(self):
        self.start(self.system.remote.socket)
        self.expected_errors = ["cinnabar: edge node at"]
        with rig.Load([self.port] * 3, self.system.sites()) as load:
            for kill in (True, False):
                self.system.remote.restart(kill=kill)
                load.more()
        self.assertEqual(load.failed, [])

    # === the cache, and the edge node's bytes ===

    def test_invented_names_evict_only_their_own_kind(self):
        site, relay, numbers = self.system.site(), self.relay(), itertools.count()
        self.system.upload("p256", ["*.flood.shop.example"])
        self.start(relay.path, http="cinnabar_cache 2;")
        self.serves(site)

        def is_evicted_before_the_exact_name():
            # An answer also expires, so a slow round proves nothing, and is repeated.
            self.visit(site.name)
            names = [f"{next(numbers)}.{kind}.shop.example" for kind in ("flood", "unknown") for _ in range(3)]
            before = len(relay.names)
            for name in [*names, names[2], names[5], names[0], names[3], site.name]:
                self.assertEqual(rig.serves(self.port, site) if name == site.name else self.is_known(name),
                                 "unknown" not in name)
            return relay.names[before:] == [*names, names[0], names[3]]

        rig.wait_for("a round within the time of an answer", is_evicted_before_the_exact_name)

    def is_known(self, name):
        try:
            return self.visit(name).status == 200
        except ssl.SSLError:
            return False

    def test_a_lying_edge_node_fails_only_the_name(self):
        site, relay = self.system.site(), self.relay()
        self.start(relay.path)
        self.expected_errors = ["cinnabar: edge node at"]
        good = {1: rig.ZONE.encode(), 2: site.id.encode(), 4: 1, 5: site.der}
        record = encode(good)
        responses = [encode({1: encode({**good, **change})})
                     for change in [{5: site.der[:-1]}, {5: b""}, {2: b""}, {4: 2}, {9: 1 << 40}]]
        responses += [encode({1: record})[:-1], encode({1: record[:-1]}), encode({1: record}) * 4, b"\n" + b"\xff" * 11,
                      encode({1: record + encode({5: site.der}) * 16}), encode({1: record + encode({5: b"issuer"})})]
        outcomes = [{FOUND: response} for response in responses] + [{REJECTION: encode({1: INTERNAL, 2: b"%s\0"})}]
        for outcome in outcomes:
            relay.answers[site.name] = lambda identifier: framed(encode({1: identifier, **outcome}))
            self.refuses(site.name, INTERNAL_ERROR)
        self.assertEqual(len(relay.names), len(outcomes))

        # After a violation of the protocol, or from a node that has just started, the lookup is repeated.
        def once(wrong):
            def answer(identifier):
                del relay.answers[name]
                return wrong(identifier)
            return answer

        for at, wrong in enumerate([
            lambda _: b"\xff" * 4,
            lambda _: framed(b"\xff"),
            lambda identifier: framed(encode({1: identifier + 1, FOUND: b""})),
            lambda identifier: framed(encode({1: identifier, CHANGED: b""})),
            lambda identifier: framed(encode({1: identifier, REJECTION: encode({1: STALE})})),
        ]):
            relay.answers[name := f"{at}.shop.example"] = once(wrong)
            self.refuses(name, UNKNOWN_NAME)
            self.assertEqual(relay.names.count(name), 2)
        del relay.answers[site.name]
        self.serves(site)
