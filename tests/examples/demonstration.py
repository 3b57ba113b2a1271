"""The README's lines and the dashboards' expressions, against the demonstration."""

import json
import math
import re
import shlex
import shutil
import socket

from pages import ROOT
from shell import attempts

# The jobs of docs/monitoring.md, and the configuration files of their processes in the demonstration.
JOBS = {
    "voter": "v*/node.toml",
    "replica": "relay/node.toml",
    "authority": "authority.toml",
    "edge": "*/edge.toml",
    "terminator": "*/terminate.toml",
}


def run(shell, pages, report):
    readme = pages["README.md"]
    # The commands of these targets, without the compiler.
    readme.placeholders = {"make demo-down": "cinnabar-demo down", "make demo": "cinnabar-demo up"}
    shell.run("mkdir docs")
    readme.through(shell, "make demo")
    prometheus = shutil.which("prometheus") and start_prometheus(shell)
    readme.before(shell, "make demo-down")
    readme.only(shell, "unseal")
    key_servers = pages["docs/key-servers.md"]
    # The registration must reach the data center first.
    key_servers.through(shell, "curl", eventually=True)
    key_servers.rest(shell)
    pages["docs/prewrapping.md"].rest(shell)
    pages["docs/requests.md"].rest(shell)
    if prometheus:
        check_dashboards(shell, prometheus, report)
    else:
        report("skipped", "dashboards: prometheus is missing: run make setup")
    readme.rest(shell)


def start_prometheus(shell):
    """Scrapes every process; returns the address for queries."""
    jobs = []
    for job, pattern in JOBS.items():
        files = (shell.directory / "var/demo").glob(pattern)
        targets = [re.search(r'admin_listen = "(.*?)"', file.read_text())[1] for file in files]
        jobs.append({"job_name": job, "static_configs": [{"targets": targets}]})
    shell.write("prometheus.yml", json.dumps({"global": {"scrape_interval": "3s"}, "scrape_configs": jobs}))
    # Outgoing connections use 127.0.0.1, so none of them takes this port before Prometheus does.
    with socket.create_server(("127.0.0.2", 0)) as free:
        address = "{}:{}".format(*free.getsockname())
    shell.run(f"prometheus --config.file prometheus.yml --storage.tsdb.path series --web.listen-address {address} "
              "2>prometheus.log &")
    return address


def expressions(panel):
    yield from (target["expr"] for target in panel.get("targets", []))
    for inner in panel.get("panels", []):
        yield from expressions(inner)


def make_traffic(shell):
    """Uploads and visits: a quantile has a value only if something happened between two scrapes."""
    shell.once("cinnabar cert add shop --certificate var/demo/ecdsa.pem --key-file var/demo/ecdsa.key "
               "--policy 'region: EU and (not country: FR)' --acknowledge few-holders")
    # Some visits fail: the demonstration has stopped one machine and revoked another.
    for center in json.loads(shell.read("var/demo/cluster.json"))["data_centers"]:
        visit = f"curl -m 10 --cacert var/demo/shop-ca.pem --connect-to ::{center['visitors']} https://shop.example"
        shell.once(f"{visit}; {visit} --tls-max 1.2 --ciphers aRSA")


def has_data(shell, prometheus, expression):
    query = shlex.quote(f"query={expression}")
    code, answer = shell.once(f"curl -sf http://{prometheus}/api/v1/query --data-urlencode {query}")
    return code == 0 and any(math.isfinite(float(row["value"][1])) for row in json.loads(answer)["data"]["result"])


def check_dashboards(shell, prometheus, report):
    files = sorted(ROOT.glob("deploy/grafana/*.json"))
    empty = [(file.relative_to(ROOT), found) for file in files for found in expressions(json.loads(file.read_text()))]
    assert empty, "no dashboard has an expression"
    for _ in attempts():
        make_traffic(shell)
        for file, expression in list(empty):
            if has_data(shell, prometheus, expression):
                empty.remove((file, expression))
                report("passed", f"{file}: {expression}")
        if not empty:
            break
    for file, expression in empty:
        report("failed", f"{file}: no data for {expression}")
