"""`cinnabar sync`, and HAProxy with the provider, in front of the edge node that forwards."""

import concurrent.futures
import contextlib
import re
import signal
import socket
import ssl
import struct
import subprocess

import rig


def certify(site, subject, issuers):
    """Gives a site a new certificate below a chain of CAs. `issuers` has their options, from the root's side."""
    issuer, chain = rig.ca(), ""
    leaf = ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=DNS:" + ",DNS:".join(site.names)]
    for number, options in enumerate([*issuers, leaf]):
        file = site.certificate.with_suffix(f".{number}.pem")
        signer = ["-CA", issuer, "-CAkey", issuer.with_suffix(".key")]
        rig.run("openssl", "req", "-x509", "-newkey", *rig.KINDS["p256"], "-noenc", "-days", 90, *signer, *options,
                "-subj", f"/CN={subject if options is leaf else number}", "-out", file,
                "-keyout", site.key if options is leaf else file.with_suffix(".key"))
        issuer, chain = file, file.read_text() + chain
    site.certificate.write_text(chain)
    site.der = ssl.PEM_cert_to_DER_cert(issuer.read_text())
    return site


class Case(rig.Case):
    def setUp(self):
        self.files, self.api, self.port = self.dir / "files", self.dir / "api", rig.free_port()

    def command(self, *options, edge=None):
        edge = edge or self.system.remote.socket
        return [rig.paths.programs / "cinnabar", "sync", "--directory", self.files, "--socket", edge, *options]

    def once(self, *options, **where):
        command = self.command("--once", *options, **where)
        return subprocess.run(command, capture_output=True, text=True, timeout=rig.WAIT_MAX_S)

    def start_sync(self):
        self.sync = self.serve(self.command("--haproxy", self.api))
        rig.wait_for("the crt-list", (self.files / "crt-list").exists)

    def start_haproxy(self, *changes, provider="", under=()):
        """The configuration of docs/servers.md with one thread, and with these replacements."""
        text = re.search(r"```haproxy\n(.*?)```", (rig.ROOT / "docs/servers.md").read_text(), re.DOTALL)[1]
        for old, new in [
            (r"user haproxy\s+group haproxy", "nbthread 1"), (r"(maxconn \d+)0", r"\1"), ("user cinnabar-sync", ""),
            (r"/run/haproxy/\S+", str(self.api)), ("/var/lib/cinnabar-sync", str(self.files)),
            (":443", f"127.0.0.1:{self.port}"), ("server origin .*", "http-request return status 200"), *changes,
        ]:
            text, count = re.subn(old, new, text)
            self.assertTrue(count, old)
        # HAProxy's pools would hide its freed memory from valgrind.
        mode = "-dMno-cache,no-global" if under else "-W"
        command = [*under, rig.program("haproxy"), mode, "-db", "-f", self.write("haproxy.cfg", text)]
        self.haproxy = self.serve(command, self.port, env=self.provider(provider))
        rig.wait_for("the worker", lambda: self.haproxy.runs() and (under or len(self.haproxy.pids()) > 1))

    def start(self, *changes, **options):
        site = self.system.site()
        # In this order, no test waits for a second pass.
        self.files.mkdir()
        self.write("files/crt-list", "")
        self.start_haproxy(*changes, **options)
        self.start_sync()
        self.until_served(site)
        return site

    def ask(self, command):
        with socket.socket(socket.AF_UNIX) as api:
            api.connect(str(self.api))
            api.sendall(f"{command}\n".encode())
            return api.makefile().read()

    def file(self, site):
        return self.files / f"shop.{site.id}.pem"

    def is_listed(self, site):
        return site.id in (self.files / "crt-list").read_text()

    def until_served(self, *sites):
        for site in sites:
            rig.wait_for(site.name, lambda: self.haproxy.runs() and rig.serves(self.port, site))

    def until_deleted(self, site):
        rig.wait_for("the deletion", lambda: "# filename" in (found := self.ask("show ssl cert"))
                     and site.id not in found and not self.is_listed(site))
        self.refuses(site.name, "UNRECOGNIZED_NAME")

    def refuses(self, name, alert, *how):
        with self.assertRaisesRegex(ssl.SSLError, alert):
            rig.visit(self.port, name, *how)


class Sync(Case):
    def test_an_upload_a_renewal_and_a_deletion_take_effect_without_a_reload(self):
        self.start_sync()
        self.start_haproxy()
        self.until_served(self.system.site())
        processes, site = self.haproxy.pids(), self.system.upload(wait=False)
        self.until_served(site)
        with rig.Load([self.port], [site]) as load:
            site = self.system.renew(site)
            self.until_served(site)
        self.assertEqual(load.failed, [])
        rig.wait_for("the file", lambda: site.chain in self.file(site).read_text())
        self.assertEqual(self.ask(f"show ssl crt-list {self.files}/crt-list").count(site.id), 1)
        self.system.delete(site)
        self.until_deleted(site)
        self.assertEqual(self.haproxy.pids(), processes)

    def test_a_reload_and_a_restart_converge(self):
        steady, old, deleted = self.start(), self.system.upload(wait=False), self.system.upload(wait=False)
        self.until_served(old, deleted)
        rig.wait_for("the list", lambda: self.is_listed(old) and self.is_listed(deleted))
        before = {file: file.read_bytes() for file in self.files.glob("[!.]*")}
        renewed = self.system.renew(old)
        rig.wait_for("the file", lambda: renewed.chain in self.file(renewed).read_text())
        self.system.delete(deleted)
        self.until_deleted(deleted)
        # A reload that has read the files before these changes, and takes over after them.
        self.sync.child.send_signal(signal.SIGSTOP)
        for file, content in before.items():
            file.write_bytes(content)
        with rig.Load([self.port], [steady]) as load:
            worker = self.haproxy.pids()[1]
            self.haproxy.child.send_signal(signal.SIGUSR2)
            rig.wait_for("the reload", lambda: worker not in self.haproxy.pids())
            self.assertIn(deleted.id, self.ask("show ssl cert"))
            self.sync.child.send_signal(signal.SIGCONT)
            self.until_deleted(deleted)
        self.assertEqual(load.failed, [])
        self.haproxy.__exit__()
        renewed, added = self.system.renew(renewed), self.system.upload()
        self.start_haproxy()
        self.until_served(steady, renewed, added)

    def test_a_killed_sync_is_continued_and_foreign_files_stay(self):
        self.start()
        deleted = self.system.upload()
        rig.wait_for("the list", lambda: self.is_listed(deleted))
        self.assertEqual(self.once().returncode, 5)
        self.sync.child.kill()
        self.sync.child.wait()
        # The remains of a pass: a temporary file, and an open transaction.
        left = self.write(f"files/.{self.file(deleted).name}.1.tmp", "")
        upload = f"set ssl cert {self.file(deleted)} <<\n{self.file(deleted).read_text()}"
        self.assertIn("Transaction created", self.ask(upload))
        foreign = [self.write(f"files/{name}", "mine") for name in ["own.pem", f"shop.{'0' * 32}.pem", ".own.1.tmp"]]
        self.system.delete(deleted)
        added = self.system.upload()
        done = self.once("--haproxy", self.api)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertTrue(rig.serves(self.port, added))
        self.refuses(deleted.name, "UNRECOGNIZED_NAME")
        self.assertEqual([file.exists() for file in [left, self.file(deleted), *foreign]], [False] * 2 + [True] * 3)

    def test_files_stay_while_the_edge_node_is_away_and_changes_follow_its_restart(self):
        site = self.start()
        rig.wait_for("the list", lambda: self.is_listed(site))
        self.system.remote.stop(kill=True)
        try:
            rig.wait_for("the warning", lambda: "no edge node answers" in self.sync.output())
            self.haproxy.__exit__()
            self.start_haproxy()
            self.assertIn(site.id, self.ask("show ssl cert"))
            added = self.system.upload(wait=False)
        finally:
            self.system.remote.start()
        self.until_served(site, added)

    def test_a_certificate_that_haproxy_refuses_never_stops_its_start(self):
        steady, renewed = self.start(), self.system.upload(wait=False)
        rig.wait_for("the list", lambda: self.is_listed(renewed))
        self.haproxy.__exit__()
        weak = [self.system.add(rig.unloadable(site)) for site in (rig.Site(), renewed)]
        for site in weak:
            self.addCleanup(self.system.delete, site)
        added = self.system.upload()
        self.sync.__exit__()
        self.assertEqual(self.once("--haproxy", self.api).returncode, 3)
        for _ in range(2):
            self.start_haproxy()
            done = self.once("--haproxy", self.api)
            self.assertEqual(done.returncode, 1)
            for site in weak:
                self.assertIn(f"{site.id}.pem: HAProxy refuses it", done.stderr)
            self.assertIn("as the edge node says: 2;", done.stderr)
            for site in (steady, added):
                self.assertEqual(rig.visit(self.port, site.name).certificate, site.der)
            self.haproxy.__exit__()

    def test_the_certificate_after_a_refused_one_is_accepted(self):
        self.start()
        self.sync.__exit__()
        weak, added = rig.unloadable(rig.Site()), self.system.upload()
        self.ask("new ssl cert weak.pem")
        self.ask(f"set ssl cert weak.pem <<\n{weak.certificate.read_text()}{weak.key.read_text()}")
        self.ask("commit ssl cert weak.pem")
        self.assertIn("Failed!", self.ask(f"add ssl crt-list {self.files}/crt-list weak.pem"))
        self.assertEqual(self.once("--haproxy", self.api).stderr, "")
        self.assertTrue(rig.serves(self.port, added))

    def test_the_largest_chain_with_100_names_needs_the_printed_buffer(self):
        names = [f"{'n' * 60}{number}.{'m' * 60}.{'o' * 60}.shop.example" for number in range(100)]
        site = self.system.add(certify(rig.Site(names=["large.shop.example", *names[1:]]), "large", [[]] * 7))
        self.addCleanup(self.system.delete, site)
        self.start(("tune.bufsize .*", ""))
        rig.wait_for("the reason", lambda: "`tune.bufsize` must be at least" in self.sync.output())
        self.haproxy.__exit__()
        self.start_haproxy()
        self.until_served(site)
        for name in (names[1], names[-1]):
            self.assertEqual(rig.visit(self.port, name).certificate, site.der)

    def test_a_certificate_gets_only_the_names_that_the_edge_node_serves_with_it(self):
        self.start()
        # HAProxy would use the common name, and prefer a wildcard's ECDSA key to a name's own RSA key.
        own = self.system.upload("rsa", ["own.wild.shop.example"], wait=False)
        greedy = self.system.add(certify(rig.Site(names=["a.wild.shop.example", "*.wild.shop.example"]), "bank.example", []))
        self.until_served(greedy, own)
        self.assertEqual(rig.visit(self.port, "any.wild.shop.example").certificate, greedy.der)
        self.refuses("bank.example", "UNRECOGNIZED_NAME")
        self.system.delete(own)
        rig.wait_for("the wildcard", lambda: own.id not in self.ask("show ssl cert"))
        self.assertEqual(rig.visit(self.port, own.name).certificate, greedy.der)

    def test_the_minimum_version_follows_the_site(self):
        other, site = self.start(), self.system.upload("p256", (), "--min-tls-version", "1.3", wait=False)
        self.until_served(site)
        self.refuses(site.name, "PROTOCOL_VERSION", "1.2")
        rig.visit(self.port, other.name, "1.2")
        self.system.add(site, "--min-tls-version", "1.2")
        rig.wait_for("the change", lambda: f"{site.id}.pem {site.name} " in (self.files / "crt-list").read_text())
        rig.visit(self.port, site.name, "1.2")

    def test_without_haproxy_one_pass_writes_the_files_and_runs_the_command(self):
        site, copy = self.system.site(), self.dir / "copy"
        self.assertEqual(self.once("--exec", f"cp {self.file(site)} {copy}").returncode, 0)
        self.assertTrue(copy.read_text().endswith(site.chain + rig.stub(site, self.system.remote.socket)))
        self.assertIn("exit status: 7", self.once("--exec", "exit 7").stderr)
        self.assertEqual(self.once(edge=self.dir / "away").returncode, 3)
        self.assertTrue(self.is_listed(site) and self.file(site).read_text() == copy.read_text())
        self.write("files/crt-list", "mine")
        self.assertIn("did not write this file", self.once().stderr)

    def test_a_check_that_fails_delays_no_other_file_and_is_repeated(self):
        first, second = sorted([self.system.site(), self.system.site("rsa")], key=lambda site: site.id)
        self.assertRegex(self.once("--check", self.dir / "missing").stderr, "--check .*/missing: No such file")
        self.assertEqual([file.name for file in self.files.iterdir()], ["crt-list"])
        check = self.write("check", f"#!/bin/sh\ncase $1 in *{first.id}*) [ -e mended ] || kill -9 $$; esac\n")
        check.chmod(0o755)
        self.serve(self.command("--check", check, "--interval", "1"))
        rig.wait_for("the other file", lambda: self.is_listed(second))
        self.assertFalse(self.file(first).exists())
        self.write("mended", "")
        rig.wait_for("the next check", lambda: self.is_listed(first))

    def test_a_renewal_keeps_haproxys_lines_and_its_undo_is_found_after_a_restart_of_sync(self):
        self.start()
        site = self.system.upload(wait=False)
        self.until_served(site)
        lines = f"show ssl crt-list -n {self.files}/crt-list"
        before, renewed = self.ask(lines), self.system.renew(site)
        rig.wait_for("the file", lambda: self.file(site).exists() and renewed.chain in self.file(site).read_text())
        self.sync.__exit__()
        # HAProxy would leak the memory of a deleted line.
        self.assertEqual(re.findall(f".*{site.id}.*", self.ask(lines)), re.findall(f".*{site.id}.*", before))
        self.system.operate("cert", "undo", rig.ZONE, site.id)
        self.start_sync()
        self.until_served(site)

    def test_a_scraper_sees_through_the_edge_node_that_haproxy_is_away(self):
        edge, ca, (admin, metrics) = self.system.remote, self.system.dir / "ca", rig.free_addresses(2)
        self.system.run("cinnabar", "pki", "issue", "--ca", ca, "--role", "scraper", "--name", "p", "--out", ca / "p")
        self.addCleanup(edge.restart)
        edge.restart(f"replica.metrics_listen={metrics}", f"replica.sync_admin={admin}")
        self.serve(self.command("--haproxy", self.api, "--admin-listen", admin))
        name = "edge.bench.cinnabar.invalid"
        curl = [rig.program("curl"), "-sS", "--cacert", ca / "ca.pem", "--cert", ca / "p.pem", "--key", ca / "p.key",
                "--connect-to", f"{name}:443:{metrics}", f"https://{name}/sync/metrics"]
        rig.wait_for("the failure", lambda: 'cinnabar_sync_failing{step="haproxy"} 1' in rig.run(*curl))


class Haproxy(Case):
    def waiting(self):
        """The number of connections whose handshakes have paused: each has an epoll descriptor."""
        worker = f"/proc/{self.haproxy.pids()[-1]}/fd"
        listing = subprocess.run(["ls", "-l", worker], capture_output=True, text=True).stdout
        return listing.count("[eventpoll]") - 1

    def test_every_kind_of_key_serves_both_versions_and_stays_out_of_memory(self):
        self.start()
        self.until_served(*self.system.sites())
        for site in self.system.sites():
            for version in rig.VERSIONS:
                self.assertEqual(rig.visit(self.port, site.name, version).certificate, site.der)
        self.assertEqual(self.haproxy.keys_in_memory(self.system.sites()), [])

    def test_one_thread_serves_others_while_handshakes_wait(self):
        far, near = self.start(provider="timeout_ms = 30000"), self.system.upload(policy="country: US")
        self.until_served(near)
        with concurrent.futures.ThreadPoolExecutor(20) as pool, self.system.holder.silent():
            visits = [pool.submit(rig.visit, self.port, far.name, version) for version in [*rig.VERSIONS] * 10]
            rig.wait_for("20 paused handshakes", lambda: self.waiting() >= 20)
            rig.visit(self.port, near.name)
            self.assertFalse(any(visit.done() for visit in visits))
        self.assertEqual({visit.result().certificate for visit in visits}, {far.der})

    def test_a_silent_edge_node_fails_handshakes_until_it_answers_again(self):
        site = self.start(provider="timeout_ms = 500")
        processes = self.haproxy.pids()
        with self.system.remote.silent():
            for version in rig.VERSIONS:
                self.refuses(site.name, "INTERNAL_ERROR", version)
        self.until_served(site)
        self.assertEqual(self.haproxy.pids(), processes)

    def leave(self, site, how, count=100):
        """Visitors go while their signatures are awaited. Returns HAProxy's descriptors and memory afterwards."""
        with self.system.remote.silent():
            visitors = [rig.hello(self.port, site.name, version) for version in [*rig.VERSIONS] * (count // 2)]
            rig.wait_for("paused handshakes", lambda: self.waiting() >= (1 if how == "timeout" else len(visitors)))
            for visitor in visitors:
                with visitor, contextlib.suppress(ConnectionResetError):
                    if how == "timeout":
                        self.assertEqual(visitor.recv(1), b"")
                    visitor.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", how == "reset", 0))
        rig.wait_for("the end of the handshakes", lambda: self.haproxy.runs() and self.waiting() == 0)
        return self.haproxy.descriptors(), self.haproxy.memory_kib()

    def rounds(self, how, *changes, kib_each=4):
        """Checks that visitors who leave in this way cost no descriptor, no memory and no process."""
        site = self.start(*changes, provider="timeout_ms = 30000")
        self.sync.__exit__()
        processes = self.haproxy.pids()
        descriptors, memory = zip(*(self.leave(site, how) for _ in range(5)))
        rig.wait_for(f"{descriptors[0]} descriptors", lambda: self.haproxy.descriptors() <= descriptors[0])
        self.until_served(site)
        self.assertEqual(self.haproxy.pids(), processes)
        self.assertLess(memory[-1] - memory[1], 300 * kib_each, f"{kib_each} KiB for each visitor: {memory}")

    def test_visitors_who_close_in_mid_handshake_leak_nothing(self):
        self.rounds("close", kib_each=2)

    def test_visitors_who_reset_in_mid_handshake_leak_nothing(self):
        self.rounds("reset")

    def test_handshakes_that_time_out_leak_nothing(self):
        self.rounds("timeout", ("timeout client .*", "timeout client 300ms"))

    def test_valgrind_finds_no_error_when_visitors_leave(self):
        report = self.dir / "valgrind.txt"
        site = self.start(provider="timeout_ms = 30000", under=[rig.program("valgrind"), f"--log-file={report}"])
        self.sync.__exit__()
        self.leave(site, "reset", count=4)
        self.until_served(site)
        self.haproxy.__exit__()
        self.assertNotIn("Invalid", report.read_text())
        self.assertIn("ERROR SUMMARY", report.read_text())
