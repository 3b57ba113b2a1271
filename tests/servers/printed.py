"""The servers of docs/servers.md, started from the page's own blocks.

Only paths, ports and users are replaced. A server's `/etc`, `/run` and `/var` are in its own directory.
"""

import contextlib
import grp
import http.server
import os
import pwd
import re
import resource
import signal
import sys
import tempfile
import threading
from pathlib import Path

import rig

IS_ROOT = os.getuid() == 0


def block(start):
    """The code block of the page that starts with these words."""
    page = (rig.ROOT / "docs/servers.md").read_text()
    found = re.search(rf"^```\w+\n({re.escape(start)}.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert found, f"docs/servers.md has no block that starts with `{start}`"
    return found[1]


def replace(text, pattern, new):
    text, count = re.subn(pattern, new, text, flags=re.MULTILINE | re.DOTALL)
    assert count, f"docs/servers.md no longer has `{pattern}` in\n{text}"
    return text


class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = f"hello from {self.headers['Host'].partition(':')[0]}\n".encode()
        self.wfile.write(b"HTTP/1.0 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


@contextlib.contextmanager
def origin():
    """The web server behind the TLS servers; yields its address."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", rig.free_port()), Hello) as server:
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class Server:
    """A server in front of `edge`, until `stack` closes: `port`, `process`, and its configuration file `config`.

    `sites` are uploaded; only Apache needs to know them. The server reads the keys of `own` from their files.
    """

    def __init__(self, stack, edge, origin, sites=(), own=()):
        self.name = f"{type(self).__name__.lower()}-{edge.name}"
        self.stack, self.edge, self.origin, self.port = stack, edge, origin, rig.free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.dir = Path(tempfile.mkdtemp(prefix=f"{self.name}-", dir=rig.directory()))
        self.dir.chmod(0o755)
        (self.dir / "remote_cinnabar.so").symlink_to(rig.paths.provider)
        self.start(sites, own)

    def local(self, text):
        """The text with the paths and addresses of this server."""

        def moved(found):
            if found[0] == "/run/cinnabar/edge.sock":
                return str(self.edge.socket)
            path = self.dir / found[0][1:]
            path.parent.mkdir(parents=True, exist_ok=True)
            return str(path)

        return re.sub(r"(?<!\S)/(etc|run|var)/[\w./-]+", moved, text).replace("127.0.0.1:8080", self.origin)

    def install(self, text):
        """Writes the file that the first line names."""
        path = Path(text.split()[1])
        path.write_text(text)
        return path

    def provider(self):
        return {"OPENSSL_CONF": self.install(self.local(block("# /etc/cinnabar/openssl.cnf")))}

    def spawn(self, name, command, port=None, **env):
        env["OPENSSL_MODULES"] = self.dir
        return self.stack.enter_context(rig.Process(command, self.dir / f"{name}.log", port, env, cwd=self.dir))

    def sync(self, *arguments, **env):
        self.spawn("sync", [rig.paths.programs / "cinnabar", *arguments, "--socket", self.edge.socket], **env)

    def reload(self):
        """Reloads as the server's systemd unit does, and waits until only new workers are left."""
        old = set(self.process.pids()[1:])
        assert old, f"{self.name} has no worker"
        self.process.child.send_signal(self.RELOAD)

        def is_replaced():
            workers = self.process.pids()[1:]
            return self.process.runs() and workers and old.isdisjoint(workers)

        rig.wait_for(f"the reload of {self.name}", is_replaced)


class Nginx(Server):
    RELOAD = signal.SIGHUP

    def start(self, _, own):
        # Debian's build has these paths, which the page need not print.
        kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        temporary = "".join(f"\n    {kind}_temp_path /var/lib/nginx/{kind};" for kind in kinds)
        text = self.local(replace(block("# /etc/nginx/nginx.conf"), r"^http \{", rf"\g<0>{temporary}"))
        text = replace(text, r"/usr/lib/nginx/modules/\w+\.so", str(rig.paths.nginx_module))
        keys = "".join(f"ssl_certificate {site.certificate}; ssl_certificate_key {site.key}; " for site in own)
        self.config = self.install(replace(text, "listen 443", f"{keys}listen {self.address}"))
        command = [rig.program("nginx"), "-c", self.config, "-e", "stderr", "-g", "daemon off;"]
        self.process = self.spawn("nginx", command, self.port)


class Haproxy(Server):
    RELOAD = signal.SIGUSR2

    def start(self, _, own):
        self.sync(*self.local(block("cinnabar sync --directory")).split()[1:])
        text = self.local(block("# /etc/haproxy/haproxy.cfg"))
        text = replace(text, "user cinnabar-sync", f"uid {os.getuid()}")
        group = grp.getgrgid(pwd.getpwnam("nobody").pw_gid).gr_name
        text = replace(text, r"^ +user haproxy\n +group haproxy\n", f"    user nobody\n    group {group}\n" * IS_ROOT)
        # Unlike systemd, a login may not allow the descriptors for so many connections.
        if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 17_000:
            text = replace(text, r"(maxconn \d+)00", r"\1")
        for site in own:
            site.certificate.with_suffix(".both").write_text(site.chain + site.key.read_text())
        keys = "".join(f" crt {site.certificate.with_suffix('.both')}" for site in own)
        self.config = self.install(replace(text, "bind :443 ssl", f"bind {self.address} ssl{keys}"))
        rig.wait_for("the crt-list", Path(re.search(r"crt-list (\S+)", text)[1]).exists)
        command = [rig.program("haproxy"), "-W", "-db", "-f", self.config]
        self.process = self.spawn("haproxy", command, self.port, **self.provider())


class Apache(Server):
    RELOAD = signal.SIGUSR1

    def start(self, sites, own):
        self.files = Path(self.local("/var/lib/cinnabar-sync"))
        check = self.dir / "check"
        check.write_text(block("#!/usr/bin/python3").replace("/usr/bin/python3", sys.executable))
        check.chmod(0o755)
        self.sync("sync", "--directory", self.files, "--check", check, **self.provider())
        self.configure(sites, own)
        command = [rig.program("apache2"), "-DFOREGROUND", "-d", self.dir, "-f", self.config]
        self.process = self.spawn("apache", command, self.port, **self.provider())

    def configure(self, sites, own=()):
        """Writes the page's virtual host once for each site."""
        text = self.local(block("# /etc/apache2/apache2.conf"))
        text = replace(text, "/usr/lib/apache2", str(rig.program("apache2").parents[1] / "lib/apache2"))
        text = replace(replace(text, "^Listen 443", f"Listen {self.address}"), r"\*:443", self.address)

        def host(found, site):
            file = f"{site.certificate}\nSSLCertificateKeyFile {site.key}"
            text = found[0]
            if site in own:
                text = replace(replace(text, r"(?<=<IfFile )[^>]+", str(site.key)), r"\S+/shop\.ID\.pem", file)
            return replace(text, r"www\.shop\.example", site.name).replace(".ID.", f".{site.id}.")

        text = replace(text, "<IfFile.*</IfFile>\n", lambda at: "".join(host(at, site) for site in [*sites, *own]))
        for site in sites:
            file = self.files / f"shop.{site.id}.pem"
            rig.wait_for(file, lambda: file.exists() and site.chain in file.read_text())
        self.config = self.install(text)
