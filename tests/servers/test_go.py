"""The Go package: its example in front of the edge node that forwards, and its own tests."""

import functools
import os
import re
import shutil
import ssl
import unittest

import rig

VERSION_MIN = (1, 26)


@functools.cache
def compiler():
    for found in filter(None, [shutil.which("go", path=rig.TOOLS / "conda-go/bin"), shutil.which("go")]):
        if tuple(map(int, re.search(r"go(\d+)\.(\d+)", rig.run(found, "version")).groups())) >= VERSION_MIN:
            return found
    raise unittest.SkipTest("Go 1.26 is missing: run make setup")


def go(*arguments):
    env = {**os.environ, "CGO_ENABLED": "0", "GOTOOLCHAIN": "local", "GOFLAGS": "-buildvcs=false"}
    return rig.run(compiler(), *arguments, cwd=rig.ROOT / "edge/go", env=env, timeout=600)


@functools.cache
def example():
    go("build", "-o", rig.directory() / "go-example", "./example")
    return rig.directory() / "go-example"


class Go(rig.Case):
    def start(self, *options):
        self.port = rig.free_port()
        command = [example(), "-socket", self.system.remote.socket, "-listen", f"127.0.0.1:{self.port}", *options]
        return self.serve(command, self.port)

    def refuses(self, name, alert, *how):
        with self.assertRaisesRegex(ssl.SSLError, alert):
            rig.visit(self.port, name, *how)

    def test_the_package_passes_its_own_checks(self):
        self.assertEqual(rig.run(os.path.realpath(compiler()) + "fmt", "-l", rig.ROOT / "edge/go"), "")
        go("vet", "./...")
        go("test", "-vet=off", ".")

    def test_the_page_prints_lines_of_the_examples(self):
        page = (rig.ROOT / "docs/servers.md").read_text()
        for language, file in [("go", "edge/go/example/main.go"), ("rust", "edge/rustls/examples/server.rs")]:
            source = (rig.ROOT / file).read_text()
            for line in re.search(f"```{language}\n(.*?)```", page, re.DOTALL)[1].splitlines():
                self.assertIn(line.partition("//")[0].strip(), source)

    def test_every_kind_of_key_serves_both_versions_and_stays_out_of_memory(self):
        server = self.start()
        for site in self.system.sites():
            for version in rig.VERSIONS:
                self.assertEqual(rig.visit(self.port, site.name, version).certificate, site.der)
        self.assertEqual(server.keys_in_memory(self.system.sites()), [])
        name = self.system.site().name
        curl = [rig.program("curl"), "-sS", "--cacert", rig.ca(), "--connect-to", f"::127.0.0.1:{self.port}"]
        self.assertEqual(rig.run(*curl, "-w", "%{http_version}", f"https://{name}/"), f"hello from {name}\n2")

    def test_each_client_gets_a_key_and_a_scheme_that_it_offers(self):
        self.start()
        name = self.system.upload("rsa").name
        self.system.upload("p256", [name])
        connect = ["openssl", "s_client", "-connect", f"127.0.0.1:{self.port}", "-servername", name]
        for options, expected in [
            ("-tls1_3 -sigalgs rsa_pss_rsae_sha256:ecdsa_secp256r1_sha256", "type: ecdsa"),
            ("-tls1_3 -sigalgs rsa_pss_rsae_sha512", "type: rsa.pss"),
            ("-tls1_2 -sigalgs RSA+SHA384", "digest: sha384"),
            ("-tls1_2 -sigalgs ECDSA+SHA512:ECDSA+SHA256", "digest: sha256"),
            ("-tls1_2 -cipher ECDHE-RSA-AES128-GCM-SHA256 -groups X25519", "temp key: x25519"),
            ("-tls1_2 -groups X25519:P-256", "temp key: ecdh, prime256v1"),
            ("-tls1_3 -alpn acme-tls/1,h2", "alpn protocol: h2"),
        ]:
            output = rig.run(*connect, "-CAfile", rig.ca(), "-verify_return_error", *options.split(), input="",
                             errors="replace")
            self.assertRegex(output.lower(), expected, options)

    def test_uploads_renewals_and_deletions_take_effect_and_end_tickets(self):
        self.start()
        name, other = "go-changes.shop.example", "go-other.shop.example"
        self.refuses(name, "unrecognized name")
        self.refuses("no_host_name!", "unrecognized name")
        site = self.system.upload("p256", [name, other])
        rig.wait_for("the upload", lambda: rig.serves(self.port, site))
        sessions = {version: rig.visit(self.port, name, version).session for version in rig.VERSIONS}
        for version, session in sessions.items():
            self.assertTrue(rig.visit(self.port, name, version, session).resumed)
            self.assertFalse(rig.visit(self.port, other, version, session).resumed)

        site = self.system.renew(site)
        rig.wait_for("the renewal", lambda: rig.serves(self.port, site))
        for version, session in sessions.items():
            visit = rig.visit(self.port, name, version, session)
            self.assertEqual((visit.resumed, visit.certificate), (False, site.der))
            sessions[version] = visit.session

        self.system.delete(site)
        rig.wait_for("the deletion", lambda: not self.system.remote.signs(site) and not rig.serves(self.port, site))
        for version, session in sessions.items():
            self.refuses(name, "unrecognized name", version, session)

    def test_a_site_can_require_tls_1_3(self):
        self.start()
        site = self.system.upload("p256", (), "--min-tls-version", "1.3")
        self.refuses(site.name, "protocol version", "1.2")
        self.assertTrue(rig.serves(self.port, site))

    def test_no_handshake_fails_while_the_edge_node_restarts(self):
        self.start("-timeout", f"{rig.WAIT_MAX_S}s")
        with rig.Load([self.port] * 3, self.system.sites()) as load:
            for kill in (False, True):
                self.system.remote.restart(kill=kill)
                load.more()
        self.assertEqual(load.failed, [])

    def test_a_silent_node_and_visitors_who_leave_cost_no_descriptor(self):
        server, site = self.start("-timeout", "300ms"), self.system.site()
        rig.wait_for("a handshake", lambda: rig.serves(self.port, site))
        before = server.descriptors()
        with self.system.remote.silent():
            for _ in range(20):
                rig.hello(self.port, site.name).close()
            self.refuses(site.name, "internal error")
            rig.wait_for("the reason in the log", lambda: "has not answered" in server.output())
            rig.wait_for("the end of the handshakes", lambda: server.descriptors() <= before)
        rig.wait_for("a handshake", lambda: rig.serves(self.port, site))
