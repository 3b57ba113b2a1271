"""The system that operations.md, authority.md and edge.md build in one directory, and the pages that continue there.

This file does what the text between the lines tells a reader: write this file, start that node, wait until it is ready.
It names only lines that need such a step. All other lines run in the order of their page.
"""

import contextlib
import re
import shlex
import signal
import socket
import sys

from shell import EXIT_CONFLICT, EXIT_POLICY, Failure, wait

# The ports of the pages. The first one marks them as taken; the second one is for the web server behind terminators.
PORTS = range(7400, 7700)
# Data centers in addition to `fra` of the sample inventory, and their countries.
CENTERS = {"ams": "NL", "mad": "ES", "lhr": "GB", "svo": "RU"}
AUTHORITY = "https://127.0.0.1:7443 --ca ~/web.pem"


def run(shell, pages, _report):
    def page(name):
        return pages[f"docs/{name}.md"]

    with reserve_ports(shell):
        start_store(shell, page("operations"))
        change_voters(shell, page("operations"), page("troubleshooting"))
        page("monitoring").rest(shell)
        start_authority(shell, page("authority"))
        start_edges(shell, page("edge"))
        certificates(shell, page("authority"), page("certificates"))
        recipients(shell, page("authority"))
        page("operations").rest(shell)
        command_line(shell, page("cli"))
        credentials(shell, page("credentials"))
        rotate_keys(shell, page("rotation"))
        rotate_ca(shell, page("rotation"))


def reserve_ports(shell):
    """Uses the printed ports, or higher ones if one is taken. They are reserved while the returned socket is open."""
    for shift in range(0, 8 * len(PORTS), len(PORTS)):
        with contextlib.suppress(OSError):
            for port in PORTS:
                socket.create_server(("", port + shift)).close()
            shell.translate = lambda text: re.sub(r"(?<=[: ])7[4-6]\d\d\b", lambda at: str(int(at[0]) + shift), text)
            return socket.create_server(("127.0.0.1", PORTS[0] + shift))
    raise Failure("no free ports")


def await_probe(shell, probe, *ports):
    for port in ports:
        shell.run(f"curl -fsS http://127.0.0.1:{port}/{probe}", eventually=True)


# === The store ===


def start_store(shell, page):
    # rotation.md requires this setting for a new CA.
    renewal = 'renew_from = ["127.0.0.1:7500"]\n'
    voter = renewal + page.sample('"data/voter1"')
    for n in range(1, 5):
        shell.write(f"voter{n}.toml", voter.replace("voter1", f"voter{n}").replace(":741", f":74{n}"))
    # The page prints these two files side by side.
    rows = page.sample('"data/relay1"').splitlines()
    middle = rows[0].rindex("cluster")
    shell.write("relay1.toml", renewal + "\n".join(row[:middle] for row in rows))
    shell.write("leaf1.toml", renewal + "\n".join(row[middle:] for row in rows))
    page.before(shell, "cluster init")
    await_probe(shell, "livez", 7411, 7421, 7431)
    page.through(shell, "cluster init")
    await_probe(shell, "readyz", 7411, 7421, 7431)
    page.through(shell, "cinnabar replica")
    await_probe(shell, "readyz", 7451, 7461)
    page.through(shell, "kv put")
    # Each election adds a log entry, so the index can differ from the printed one.
    index = shell.json("cinnabar kv get operator/motd --linearizable")["mod_index"]
    page.placeholders = {f"{word} 4": f"{word} {index}" for word in ("--at-least", "ATLEAST", "motd")}
    page.through(shell, "kv get", eventually=True)
    page.through(shell, "kv watch", background="changes")
    wait("the watch prints a change", lambda: "operator/motd" in shell.read("changes"))
    shell.stop("kv watch")


def start_empty_voter(shell, n):
    shell.run(f"rm -rf data/voter{n}; cinnabar voter --config voter{n}.toml 2>>voter{n}.log &")
    await_probe(shell, "livez", f"74{n}1")


def change_voters(shell, page, troubleshooting):
    page.through(shell, "transfer-leader", eventually=True)
    shell.run("cinnabar pki issue --ca ca --role voter --name voter4 --out certs/voter4")
    start_empty_voter(shell, 4)
    page.through(shell, "remove-voter")
    shell.stop("voter4.toml")
    start_empty_voter(shell, 4)
    shell.stop("voter1.toml")
    page.through(shell, "cluster replace")
    # The other pages expect the first three voters.
    start_empty_voter(shell, 1)
    shell.run("cinnabar cluster replace voter4 127.0.0.1:7410 --server 127.0.0.1:7420")
    shell.stop("voter4.toml")
    await_probe(shell, "readyz", 7411)
    shell.stop("voter3.toml")
    troubleshooting.before(shell, "add-voter")
    start_empty_voter(shell, 3)
    troubleshooting.rest(shell)
    await_probe(shell, "readyz", 7411, 7421, 7431)


# === The authority and edge nodes ===


def start_authority(shell, page):
    inventory = page.sample("[[data_center]]") + '[[machine]]\nid = "fra-7"\ndata_center = "fra"\n'
    for center, country in CENTERS.items():
        inventory += f'[[data_center]]\nid = "{center}"\ncountry = "{country}"\n'
        inventory += f'[[machine]]\nid = "{center}-1"\ndata_center = "{center}"\n'
    shell.write("inventory.toml", inventory)
    shell.write("schema.toml", page.sample("[labels."))
    shell.write("issuer.toml", page.sample("[unattended]"))
    # Without the optional webhook and CA, and with both processes under this user.
    shell.write("authority.toml", re.sub(r"(?m)^\[(webhook|acme)\](.+\n)+|^user = .*", "", page.sample("[customers]")))
    page.through(shell, "check-inventory")
    page.only(shell, "cinnabar-issuer serve")
    page.only(shell, "cinnabar-authority serve")
    await_probe(shell, "readyz", 7503, 7501)
    page.only(shell, "context add demo")
    page.before(shell, "policy check")


def start_edges(shell, page):
    shell.run(f"mkdir site; {shlex.quote(sys.executable)} -m http.server 7401 --bind 127.0.0.1 --directory site &")
    edge, terminator = page.sample('"data/fra-1"'), page.sample("edge_socket").replace(":8080", ":7401")
    for n, center in enumerate(["ams", "mad", "lhr"], 1):
        shell.write(f"{center}/edge.toml", edge.replace("fra-1", f"{center}-1").replace(":760", f":76{n}"))
    shell.write("ams/terminate.toml", terminator.replace(":7444", ":7445"))
    shell.write("edge.toml", edge)
    shell.write("terminate.toml", terminator)

    # The general steps enrol ams-1, because the example on one machine enrols fra-1.
    page.placeholders = {"fra-1": "ams-1", "https://keys.example": AUTHORITY}
    shell.run("cinnabar context use demo; cd ams; mkdir key run")
    page.through(shell, "edge --config", background="ams/edge.out")
    page.through(shell, "terminator --config", background="ams/terminate.out")
    await_machines(shell, 1)
    page.before(shell, "mkdir key")
    shell.stop("edge --config")
    shell.run("cinnabar edge --config ~/ams/edge.toml 2>edge.log &")
    for center in ("mad", "lhr"):
        shell.run(f"cd ~/{center}; mkdir key run")
        shell.run(f"cinnabar machine token {center}-1 > token")
        shell.run(f"cinnabar edge enrol --config edge.toml --token-file token --authority {AUTHORITY}")
        shell.run(f"cinnabar edge --config ~/{center}/edge.toml 2>edge.log &")

    page.placeholders = {}
    shell.run("cd; cinnabar context use shop")
    page.before(shell, "cert add")
    await_machines(shell, 4)
    page.through(shell, "curl", eventually=True)
    shell.run("curl -f --cacert shop.pem --connect-to ::127.0.0.1:7445 https://shop.example", eventually=True)
    page.rest(shell)


def await_machines(shell, count):
    def serving():
        machines = shell.json("cinnabar machine list --context demo")["machines"]
        return [machine for machine in machines if machine["issued"] and machine["address"]]

    wait(f"{count} machines have keys and have reported", lambda: len(serving()) == count)


def new_certificate(shell, certificate, key):
    shell.run(f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {key} -out {certificate} "
              "-subj /CN=shop.example -addext subjectAltName=DNS:shop.example -addext basicConstraints=CA:FALSE")


def certificates(shell, authority, page):
    def stored():
        return shell.json("cinnabar cert list shop")["certificates"][0]["id"]

    # edge.md has uploaded the same certificate.
    shell.run(f"cinnabar cert rm shop {stored()}")
    authority.through(shell, "policy check", expect=EXIT_POLICY)
    authority.through(shell, "cert list")
    page.placeholders = {"e25b33ec..": stored(), "/etc/letsencrypt/live/shop.example": "live"}
    shell.run("mkdir live")
    new_certificate(shell, "new.pem", "new.key")
    new_certificate(shell, "live/fullchain.pem", "live/privkey.pem")
    new_certificate(shell, "fullchain.pem", "privkey.pem")
    page.before(shell, "cert list --expiring")
    shell.run("cinnabar context use demo")
    page.rest(shell)


def recipients(shell, page):
    shell.run("cinnabar-issuer operator-key --out carol")
    page.before(shell, "approve")
    # The remaining examples assume that Carol and the passphrase open the keys, not the shares.
    shell.run('cinnabar-issuer recipients --dir authority --key system --to-operator-key "$(cat carol.pub)" '
              "--to-passphrase-file passphrase --share-file board.1.share --share-file board.2.share")
    restart_issuer(shell, approvals=2)
    page.only(shell, "approve")
    restart_issuer(shell, approvals=0)
    page.rest(shell)


def restart_issuer(shell, approvals):
    shell.stop("issuer.toml")
    shell.run(f"cinnabar-issuer serve --config issuer.toml --set approvals={approvals} "
              "--passphrase-file passphrase 2>>issuer.log &")
    await_probe(shell, "readyz", 7503, 7501)


def command_line(shell, page):
    shell.write("secret.txt", "the secret\n")
    page.through(shell, "(region: EU) (not", expect=EXIT_POLICY)
    # authority.md has created contexts with the same names.
    shell.run("export CINNABAR_HOME=~/other-contexts")
    page.rest(shell)
    shell.run("unset CINNABAR_HOME")


# === Credentials and keys ===


def credentials(shell, page):
    # The page has lines for clusters with and without an authority, so ca/ca.key was not deleted.
    shell.run("cinnabar pki issue --ca ca --role scraper --name prometheus --out certs/prometheus")
    shell.run("cinnabar pki issue --ca ca --role operator --name bob --out certs/bob")
    shell.run("cp ca/ca.pem new-ca.pem")
    zone = shell.json("cinnabar token list --zone shop")["tokens"][0]["id"]
    operator = shell.json("cinnabar token list --operator")["tokens"][0]["id"]
    page.placeholders = {"ZONE ID": f"shop {zone}", "operator ID": f"operator {operator}", "ROLE/NAME": "operator/bob"}
    page.before(shell, "revoke voter/voter1")
    # After a restart, the voter certainly uses its new certificate.
    shell.stop("voter1.toml")
    shell.run("cinnabar voter --config voter1.toml 2>>voter1.log &")
    await_probe(shell, "readyz", 7411)
    page.rest(shell)


def rotate_keys(shell, page):
    for start in ("machine revoke", "--system-compromised", "rotate finish"):
        page.before(shell, start)
        shell.run("cinnabar rotate status --watch")
    # A rotation that waits for two machines, so that it can still be cancelled after the page has excluded one.
    shell.signal("lhr/edge.toml", signal.SIGSTOP)
    shell.signal("mad/edge.toml", signal.SIGSTOP)
    shell.run("cinnabar rotate start")
    page.through(shell, "rotate finish", expect=EXIT_CONFLICT, eventually=True)
    page.through(shell, "rotate cancel")
    shell.signal("edge.toml", signal.SIGCONT)
    page.through(shell, "rotate start", eventually=True)
    shell.run("cinnabar rotate status --watch")
    shell.write("NEW", "another passphrase for the examples\n")
    page.before(shell, "rotate ca start")


def rotate_ca(shell, page):
    page.through(shell, "rotate ca start", eventually=True)
    shell.run("cinnabar rotate ca start --hurry")
    shell.run("cinnabar rotate ca status --watch")
    page.through(shell, "rotate ca finish", eventually=True)
    page.through(shell, "--stolen", eventually=True)
    page.rest(shell)
