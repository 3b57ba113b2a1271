"""Debian's nginx and HAProxy serve a site whose key they never see, in two data centers (docs/servers.md)."""

import argparse
import contextlib
import shlex
import shutil
import sys
import time
import unittest

import printed
import rig

NAME = "www.shop.example"
POLICY = "country: DE"
ROUND_TRIP_MS = 90
ROW = "{:13}{:9}{:11}{:9}{:5}{:11}{:>12}  {}"


def curl(server, *options):
    return ["curl", *options, "--cacert", str(rig.ca()), "--resolve", f"{NAME}:{server.port}:127.0.0.1",
            f"https://{NAME}:{server.port}/"]


def signatures(system):
    """The number of signatures that each edge node has made with a key of its own."""
    places = ['where="local"', 'where="peer"']
    return {edge.name: sum(edge.metric("cinnabar_sign_total", at, 'result="signed"') for at in places)
            for edge in system.edges}


def visit(system, server, version):
    """Prints one row. The page and the signer must be the right ones."""
    before = signatures(system)
    options = ["-qsSf", "--noproxy", "*", f"--tlsv{version}", "--tls-max", version, "-w", "%{time_appconnect}"]
    page, seconds = rig.run(*curl(server, *options)).splitlines()
    signers = [name for name, count in signatures(system).items() if count > before[name]]
    assert page == f"hello from {NAME}", f"{server.name} returned {page!r}"
    assert signers == [system.holder.name], f"the handshake of {server.name} was signed by {signers}"
    country, has_key = ("DE", "yes") if server.edge is system.holder else ("US", "no")
    program, milliseconds = server.name.partition("-")[0], f"{float(seconds.replace(',', '.')) * 1000:.1f}"
    print(ROW.format(server.edge.name, country, has_key, program, version, *signers, milliseconds, "verified"))


def demonstrate(stack, stays):
    for program in ["curl", "openssl", "nginx", "haproxy"]:
        rig.program(program)
    print("Starting the store, the authority, and edge nodes in Frankfurt (fra) and Washington (iad)")
    system, origin = rig.system(), stack.enter_context(printed.origin())
    print("Starting Debian's nginx and HAProxy at each, with the configurations of docs/servers.md")
    servers = [kind(stack, edge, origin) for edge in system.edges for kind in (printed.Nginx, printed.Haproxy)]
    print(f"Uploading {NAME} with the policy `{POLICY}`, and deleting its key file. No server is reloaded")
    site = system.upload("p256", [NAME], policy=POLICY)
    site.key.unlink()
    for server in servers:
        rig.wait_for(f"{server.name} to serve {NAME}", lambda: rig.serves(server.port, site))
    stack.enter_context(system.distance(ROUND_TRIP_MS))
    print(f"The round trip between the cities is simulated: {ROUND_TRIP_MS} ms\n")
    print(ROW.format("data center", "country", "key here?", "server", "TLS", "signed by", "handshake ms", "curl"))
    for server in servers:
        for version in rig.VERSIONS:
            visit(system, server, version)
    print("\n✔ nginx and HAProxy serve the site in both data centers, and only Frankfurt's edge node has its key")
    if stays:
        invite(system, servers)


def invite(system, servers):
    print("\nTry these in another terminal:")
    for server in servers:
        print(f"\n  # {server.name}: {server.config}\n  {shlex.join(curl(server))}")
    files = servers[-1].local("/var/lib/cinnabar-sync")
    print(f"\n  # All that HAProxy has: the chain, and a stub in place of the key\n  cat {files}/*.pem")
    print("\nCtrl-C stops everything, and removes the files.")
    with contextlib.suppress(KeyboardInterrupt):
        while all(part.process.runs() for part in [*servers, *system.edges]):
            time.sleep(1)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    rig.add_arguments(parser)
    parser.add_argument("--check", action="store_true", help="stop after the checks")
    options = parser.parse_args()
    rig.configure(options)
    sys.stdout.reconfigure(line_buffering=True, errors="replace")
    status = 0
    try:
        with rig.lifetime, contextlib.ExitStack() as stack:
            demonstrate(stack, not options.check)
    except unittest.SkipTest as missing:
        status = f"demo-servers: {missing}"
    except KeyboardInterrupt:
        status = 130
    except (AssertionError, OSError, RuntimeError) as failure:
        return f"demo-servers: FAILED: {failure}\nfiles and logs are kept in {rig.directory()}"
    shutil.rmtree(rig.directory())
    return status


if __name__ == "__main__":
    sys.exit(main())
