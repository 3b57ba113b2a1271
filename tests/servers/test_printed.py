"""nginx, HAProxy, Apache and Go, from the configurations of docs/servers.md, and that page's table."""

import contextlib
import ssl

import printed
import rig
import test_go


class Go(printed.Server):
    """The example, whose lines the page prints (test_go.py)."""

    def start(self, *_):
        self.process = self.spawn("go", [test_go.example(), "-socket", self.edge.socket, "-listen", self.address],
                                  self.port)


OPENSSL = [printed.Nginx, printed.Haproxy, printed.Apache]
ALL = [*OPENSSL, Go]


def cells(row):
    """A row of the page's table, by kind of server."""
    lines = (rig.ROOT / "docs/servers.md").read_text().splitlines()

    def find(start):
        return next(line for line in lines if line.startswith(start)).strip("|").split("|")

    found = {name.strip().lower(): cell.strip() for name, cell in zip(find("| | nginx |"), find(f"| {row} |"))}
    return {kind: found[kind.__name__.lower()] for kind in ALL}


def outcome(server, name, version, session=None):
    """`resumed`, `full` or `refused`."""
    try:
        return "resumed" if rig.visit(server.port, name, version, session).resumed else "full"
    except ssl.SSLError:
        return "refused"


class Printed(rig.Case):
    def start(self, edges, sites, kinds=ALL, own=()):
        stack = self.enterContext(contextlib.ExitStack())
        origin = stack.enter_context(printed.origin())
        servers = [kind(stack, edge, origin, sites, own) for edge in edges for kind in kinds]
        for server in servers:
            for site in sites:
                self.wait_until_served(server, site)
        return servers

    def wait_until_served(self, server, site):
        rig.wait_for(f"{server.name} to serve {site.name}", lambda: rig.serves(server.port, site))

    def sessions(self, servers, site):
        """A session that resumes, for each server and version."""
        made = {(server, version): rig.visit(server.port, site.name, version).session
                for server in servers for version in rig.VERSIONS}
        for (server, version), session in made.items():
            self.assertEqual(outcome(server, site.name, version, session), "resumed", (server.name, version))
        return made

    def check_row(self, row, observed):
        """Each observation is true where the table says yes."""
        for (server, *how), is_true in observed.items():
            self.assertEqual(is_true, cells(row)[type(server)].startswith("yes"), (row, server.name, *how))

    def under_load(self, event, kinds=ALL, edges=None):
        servers = self.start(edges or self.system.edges, self.system.sites(), kinds)
        with rig.Load([server.port for server in servers], self.system.sites()) as load:
            event(servers, load)
        self.assertEqual(load.failed, [])
        print(f"({sum(load.visits)} visits) ", end="")

    def test_every_kind_of_key_serves_both_versions_and_stays_out_of_memory(self):
        sites = self.system.sites()
        for server in self.start(self.system.edges, sites):
            for site in sites:
                for version in rig.VERSIONS:
                    visit = rig.visit(server.port, site.name, version)
                    self.assertEqual((visit.status, visit.certificate), (200, site.der), (server.name, site.kind))
            self.assertEqual(server.process.keys_in_memory(sites), [], server.name)

    def test_the_search_of_memory_finds_a_key_from_a_file(self):
        # nginx keeps one key of each algorithm.
        site, own = self.system.site(), [rig.Site(kind) for kind in ("p256", "rsa", "ed25519")]
        for server in self.start([self.system.holder], [site], OPENSSL, own):
            self.assertEqual(server.process.keys_in_memory([site, *own]), sorted(key.name for key in own), server.name)

    def test_tls_1_2_prefers_p256_whatever_the_client_prefers(self):
        site = self.system.site("rsa")
        for server in self.start([self.system.holder], [site]):
            for groups, expected in [("X25519:X448:P-256", "prime256v1"), ("X25519", "X25519")]:
                output = rig.run("openssl", "s_client", "-connect", server.address, "-servername", site.name,
                                 "-tls1_2", "-groups", groups, input="", errors="replace")
                self.assertRegex(output, f"Temp Key: .*{expected}", server.name)

    def test_no_handshake_fails_during_reloads(self):
        def reload(servers, load):
            for _ in range(2):
                for server in servers:
                    server.reload()
                load.more()

        self.under_load(reload, OPENSSL)

    def test_apache_reloads_after_a_customer_has_deleted_a_certificate(self):
        site, deleted = self.system.site(), self.system.upload()
        [apache] = self.start([self.system.holder], [deleted, site], [printed.Apache])
        self.system.delete(deleted)
        rig.wait_for("the deletion", lambda: not (apache.files / f"shop.{deleted.id}.pem").exists())
        apache.reload()
        self.assertTrue(rig.serves(apache.port, site))

    def test_apache_reloads_after_a_customer_has_uploaded_a_chain_that_it_cannot_load(self):
        site, renewed = self.system.site(), self.system.upload()
        self.addCleanup(self.system.delete, renewed)
        [apache] = self.start([self.system.holder], [renewed, site], [printed.Apache])
        self.system.add(rig.unloadable(renewed))
        log, file = apache.dir / "sync.log", apache.files / f"shop.{renewed.id}.pem"
        rig.wait_for("the change", lambda: file.name in log.read_text() or file.read_text().count("BEGIN CERT") == 2)
        apache.reload()
        self.assertTrue(rig.serves(apache.port, site))
        self.assertIn("ca md too weak", log.read_text().lower())
        renewed = self.system.renew(renewed)
        rig.wait_for("the next change", lambda: renewed.chain in file.read_text())

    def test_a_chain_that_ends_with_an_old_cross_certificate_is_served(self):
        site = self.system.add(rig.cross_sign(rig.Site(), "-sha1"))
        self.addCleanup(self.system.delete, site)
        self.start([self.system.holder], [site])

    def test_no_handshake_fails_during_restarts_of_the_edge_nodes(self):
        def restart(servers, load):
            for kill in (False, True):
                servers[0].edge.restart(kill=kill)
                load.more()

        # While the only holder is away, nothing can sign for the other node.
        for edge in self.system.edges:
            self.under_load(restart, edges=[edge])
            self.doCleanups()

    def test_no_handshake_fails_during_a_rotation(self):
        self.under_load(lambda *_: self.system.rotate())

    def test_table_a_waiting_handshake_blocks_no_other(self):
        far, near = self.system.site(), self.system.upload(policy="country: US")
        self.addCleanup(self.system.delete, near)
        servers = self.start([self.system.remote], [far, near])
        for server in servers:
            with contextlib.ExitStack() as stack:
                stack.enter_context(self.system.holder.silent())
                waiting = [stack.enter_context(rig.hello(server.port, far.name)) for _ in range(8)]
                for version in rig.VERSIONS:
                    self.assertEqual(outcome(server, near.name, version), "full")
                # Nothing has been sent to the others, not even an alert.
                for connection in waiting:
                    connection.setblocking(False)
                    self.assertRaises(BlockingIOError, connection.recv, 1)
            self.wait_until_served(server, far)
        self.check_row("other visitors are served during a signature", {(server,): True for server in servers})

    def test_table_new_certificates_versions_and_tickets(self):
        first = self.system.site()
        servers = self.start([self.system.remote], [first])
        site, strict = self.system.upload(), self.system.upload("p256", (), "--min-tls-version", "1.3")
        self.addCleanup(self.system.delete, strict)

        def follow(*sites):
            for server in servers:
                if not cells("new certificates without a reload")[type(server)].startswith("yes"):
                    server.configure([first, *sites])
                    self.assertFalse(rig.serves(server.port, sites[-1]), server.name)
                    server.reload()
                for served in sites:
                    self.wait_until_served(server, served)

        follow(strict, site)
        refuses = {(server,): outcome(server, strict.name, "1.2") == "refused" for server in servers}
        self.check_row("a site's minimum TLS version", refuses)
        sessions = self.sessions(servers, site)
        site = self.system.renew(site)
        self.addCleanup(self.system.delete, site)
        follow(strict, site)
        ended = {at: outcome(at[0], site.name, at[1], session) == "full" for at, session in sessions.items()}
        self.check_row("a renewal ends the site's sessions", ended)

    def test_table_a_revoked_machine(self):
        # A revocation cannot be undone, so this test has its own system.
        system = rig.System(self.enterContext(contextlib.ExitStack()), self.dir / "own")
        site = system.site()
        servers = self.start([system.holder], [site])
        sessions = self.sessions(servers, site)
        system.operate("machine", "revoke", "fra-1", "--reason", "a test")
        for server, version in sessions:
            rig.wait_for(f"{server.name} to refuse", lambda: outcome(server, site.name, version) == "refused")
        self.check_row("revoked machine: full handshakes fail", dict.fromkeys(sessions, True))
        ended = {at: outcome(at[0], site.name, at[1], session) == "refused" for at, session in sessions.items()}
        self.check_row("revoked machine: resumption fails", ended)
        for server in servers:
            if isinstance(server, (printed.Haproxy, printed.Apache)):
                server.reload()
                for version in rig.VERSIONS:
                    self.assertEqual(outcome(server, site.name, version, sessions[server, version]), "refused")
