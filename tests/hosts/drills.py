"""The drills, in their order. Each begins and ends with a healthy system, and returns its line of the table."""

import json
import re
import shutil
import time

import rig
from printed import PASSPHRASE
from rig import AUTHORITIES, ROOT, check, wait_for
from system import CORE, SITE, in_parallel

KEYS = "/var/lib/cinnabar/authority"


def packages(system):
    """tests/packages/check, on a host that has no package yet."""
    system.add("single", image="bare")
    host = system.hosts["single"]
    for name, source in {"1": system.packages(1), "2": system.packages(2)}.items():
        shutil.copytree(source, host.file(f"check/{name}"))
    host.file("check/servers").mkdir()
    for package in (rig.TOOLS / "chroot").glob("*.deb"):
        shutil.copy(package, host.file("check/servers"))
    for file in ("tests/packages/check", "docs/servers.md"):
        shutil.copy(ROOT / file, host.file("check"))
    print(host.run("/root/check/check", timeout=600), end="")
    system.hosts.pop("single").destroy()
    return "installed, served by nginx and HAProxy, upgraded, removed"


def enrol(system, name):
    system.production.run(system.terminal, "4. Enrol the machines", 1, {"fra-1": name})


def await_scraped(system, count):
    def are_up():
        up = {(one["metric"]["job"], one["metric"]["instance"]): one["value"][1] for one in system.query("up")}
        check(list(up.values()) == ["1"] * count, up)
        return True

    wait_for(f"Prometheus scrapes {count} targets", are_up)


def setup(system):
    page = system.production
    system.add("monitor", *CORE, *system.machines)
    page.run(system.terminal, "1. Write the plan")
    system.add_data_center("ams", "NL")
    page.run(system.terminal, "2. Create the keys")
    page.run(system.terminal, "3. Install the hosts")
    page.run(system.terminal, "4. Enrol the machines")
    enrol(system, "fra-1")
    page.run(system.terminal, "5. Connect Prometheus")
    page.run(system.terminal, "6. Make the first backup")
    count = page.count
    check(count <= 15, f"the set-up takes {count} commands")
    enrol(system, "ams-1")
    system.admit_customer()
    system.await_healthy()
    signed = system.hosts["ams-1"].run(f"echo | setpriv --reuid cinnabar-terminate cinnabar sign {SITE} "
                                       "--scheme ecdsa_secp256r1_sha256 -o json")
    check(json.loads(signed)["signed_by"] == "fra-1", signed)
    for name in AUTHORITIES:
        system.hosts[name].run("systemctl is-active cinnabar-backup.timer")
    for host in system.running():
        # A copy would hide the unit of the next package.
        check(not list(host.file("/etc/systemd/system").glob("cinnabar-*.service")), f"{host.name} has copied units")
        for unit in host.units():
            status = host.run(f"cat /proc/{host.show(unit, 'MainPID')}/status; id -u {unit}").split("\n")
            check(f"Uid:\t{status[-2]}\t" in "\n".join(status) and "NoNewPrivs:\t1" in status, f"{unit}: {status}")
    again = system.terminal.type("cinnabar-authority apply plan.toml --dir hosts --dry-run -o json")
    check(json.loads(again[again.index("{\n" if "{\n" in again else "{"):])["changes"] == 0, again)
    await_scraped(system, 9)
    wait_for("the backup's time", lambda: system.query("cinnabar_authority_backup_timestamp_seconds > 0"))
    return f"{count} commands with one machine; 9 targets up; the IPv6-only machine gets its signatures"


def doctor(system):
    hosts = [host for host in system.running() if host.units()]
    reports = in_parallel(lambda host: json.loads(host.run("cinnabar doctor -o json")), hosts)
    checks = [one for report in reports for one in report["checks"]]
    # The hosts have this machine's clock, and no NTP client.
    others = [one for one in checks if one["status"] != "ok" and one["check"] != "clock"]
    check(not others, others)
    host, key = system.hosts["core-3"], "/var/lib/cinnabar/voter/tls/voter.key"
    found = host.run(f"chown root {key}; ! cinnabar doctor || exit; chown cinnabar-voter {key}")
    check("chown" in found, found)
    return f"{len(checks)} checks on {len(hosts)} hosts; it finds a key with the wrong owner"


def reload(system):
    count = 0
    with system.load() as load:
        for host in system.running():
            for unit in (unit for unit in host.units() if unit not in ("cinnabar-issuer", "cinnabar-terminate")):
                def reloads():
                    return host.journal("-u", unit).count("certificate files checked")

                process, before = host.show(unit, "MainPID"), reloads()
                host.run(f"systemctl reload {unit}")
                wait_for(f"{unit} on {host.name} reloads", lambda: reloads() > before)
                check(host.show(unit, "MainPID") == process, f"{unit} on {host.name} was restarted")
                count += 1
    return f"{count} units; {load}"


def service(system):
    system.operate("namespace create redirects --read-user www-data")
    system.operate("kv put service/redirects/docs there")
    places = [("ams-1", "cinnabar"), ("core-3", "cinnabar-voter")]
    for name, directory in places:
        def read(user):
            return system.hosts[name].run(f"setpriv --reuid {user} --regid nogroup --clear-groups curl -sS -w ' "
                                          f"%{{http_code}}' --unix-socket /run/{directory}/kv.sock "
                                          "http://localhost/v1/kv/redirects/docs")

        wait_for(f"www-data reads on {name}", lambda: read("www-data") == "there 200")
        check(read("nobody").endswith(" 403"), read("nobody"))
    return "www-data reads at an edge node and a voter; nobody is refused"


def watchdog(system):
    host, unit = system.hosts["core-3"], "cinnabar-voter"
    file = f"/etc/systemd/system/{unit}.service.d/watchdog.conf"
    host.write(file, "[Service]\nWatchdogSec=6\n")
    host.run(f"systemctl daemon-reload; systemctl restart {unit}")
    first = host.show(unit, "WatchdogTimestampMonotonic")
    wait_for("a report to the watchdog", lambda: host.show(unit, "WatchdogTimestampMonotonic") != first)
    check("Watchdog timeout" not in host.journal(), "the watchdog has ended a healthy voter")
    with system.load() as load:
        host.run(f"kill -STOP {host.show(unit, 'MainPID')}; rm {file}; systemctl daemon-reload")
        began = time.monotonic()
        wait_for("the watchdog fires", lambda: "Watchdog timeout" in host.journal())
        system.await_ready("core-3", unit)
        back = time.monotonic() - began
    system.await_healthy()
    return f"a frozen voter is back after {back:.0f} s with WatchdogSec=6; {load}"


def reboot(system):
    """Each kind of host in turn, then a power cut of all."""
    with system.load() as load:
        for name in ("core-1", "core-3"):
            system.hosts[name].shut_down()
            system.boot(name)
            system.await_healthy()
    system.hosts["ams-1"].shut_down()
    system.boot("ams-1")
    system.await_served(SITE)
    names = [host.name for host in system.running() if host is not system.desk]
    for name in names:
        system.hosts[name].cut_power()
    began = time.monotonic()
    system.boot(*names)
    system.await_healthy()
    return f"{load}; healthy {time.monotonic() - began:.0f} s after a power cut of all hosts"


def leading_host(system):
    """The host of the leading authority, whose voter is made the leader of the store."""
    name = system.leader()
    if not any(node["node"] == name and node["role"] == "leader" for node in system.operate("status")["nodes"]):
        system.operate(f"cluster transfer-leader {name}")
    return name


def failover(system):
    name = leading_host(system)
    with system.load() as load:
        # A frozen authority holds the next upload, so that the client meets the loss in the middle of a request.
        system.hosts[name].run("systemctl kill --signal STOP cinnabar-authority; sleep 0.5")
        system.hosts[name].cut_power()
        system.leader()
    system.boot(name)
    system.await_healthy()
    return str(load)


def await_rotation(system, generation):
    def has_ended():
        status = system.operate("rotate status")
        check(status["generation"] == generation and status["rotation"]["state"] == "ended", status)
        return status["rotation"]

    return wait_for("the end of the rotation", has_ended)


def rotation(system):
    system.unseal()
    generation = system.operate("rotate status")["generation"] + 1
    with system.load() as load:
        name = leading_host(system)
        system.operate("rotate start")
        system.hosts[name].cut_power()
        cut = time.strftime("%FT%TZ", time.gmtime())
        check(await_rotation(system, generation)["ended_on"] > cut, "the rotation had ended before the power cut")
    system.boot(name)
    system.await_healthy()
    wait_for(f"{name} destroys the old key",
             lambda: not system.hosts[name].file(f"{KEYS}/issuer/system.{generation - 1}.sealed").exists())
    return f"the standby ends it; {load}"


def lost_host(system):
    with system.load() as load:
        system.hosts["core-1"].cut_power()
        system.recovery.run(system.terminal, "Lost host", 0)
        system.add("core-1")
        system.recovery.run(system.terminal, "Lost host", 1)
        system.await_healthy()
    # The new host must be able to serve without the other one.
    system.hosts["core-2"].shut_down()
    system.await_served(wait_for("an upload", system.upload))
    system.boot("core-2")
    system.await_healthy()

    def logs():
        lines = system.hosts["core-1"].run(f"cinnabar-authority audit-log --dir {KEYS}")
        return len({json.loads(line)["log"] for line in lines.splitlines()}) >= 4

    wait_for("the audit logs of both authorities", logs)
    return str(load)


def restore_store(system, from_backup):
    if from_backup:
        system.recovery.run(system.terminal, "Restore", 0)
    output = system.recovery.run(system.terminal, "Restore", 1)
    system.desk.file("store.backup").unlink()
    return output


def lost_all(system):
    """All authorities and all voters are lost with their disks."""
    kept = system.upload()
    system.recovery.run(system.terminal, "Backups")
    with system.load(uploads=False) as load:
        for name in CORE:
            system.hosts[name].cut_power()
        system.add(*CORE)
        began = time.monotonic()
        system.recovery.run(system.terminal, "Lost authority")
        restore_store(system, from_backup=True)
        system.await_healthy()
        system.await_served(kept)
    return f"healthy {time.monotonic() - began:.0f} s after the first command; {load}"


def grow(system):
    system.add("relay-fra", "ber-1")
    system.extend_plan('[[host]]\nname = "relay-fra"\naddress = "relay-fra.example.com"\nroles = ["replica"]')
    system.add_data_center("ber", "DE")
    with system.load() as load:
        output = system.production.run(system.terminal, "Changing the plan")
        check("relay-fra: install the replica" in output and "add machine ber-1" in output, output)
        system.production.run(system.terminal, "5. Connect Prometheus")
        system.production.run(system.terminal, "4. Enrol the machines", 0, {"core-1": "core-2"})
        enrol(system, "ber-1")
    system.machines.append("ber-1")
    system.await_healthy()
    nodes = {node["node"]: node["health"] for node in system.operate("status")["nodes"]}
    check(nodes.get("relay-fra") == "ok", nodes)
    await_scraped(system, 12)
    return f"a relay and a data center; {load}"


def move(system):
    """A new host becomes a third authority and takes the place of a voter; then the old plan returns."""
    plan = system.desk.file("plan.toml")
    old, roles = plan.read_text(), 'roles = ["voter", "authority"]'
    system.add("core-4", image="cinnabar-authority")
    with system.load() as load:
        plan.write_text(old.replace("core-3", "core-4").replace('roles = ["voter"]', roles))
        system.production.run(system.terminal, "Changing the plan")
        system.hosts["core-3"].cut_power()
        voters = {node["node"] for node in system.operate("cluster status")["nodes"] if node["health"] == "ok"}
        check(voters >= {"core-1", "core-2", "core-4"}, voters)
        system.operate("zone add other --domain other.example --authority core-4.example.com:7500 --context prod")
        system.add("core-3")
        plan.write_text(old)
        system.terminal.type("ssh-keygen -R core-3.example.com")
        system.production.run(system.terminal, "Changing the plan")
        system.hosts.pop("core-4").destroy()
        system.await_healthy()
    return f"a third authority and another voter, and back; {load}"


def restore(system):
    """Old records return, but nothing that was revoked since."""
    token = system.operate("token create --zone shop")
    system.desk.write("revoked.token", token["token"])
    system.recovery.run(system.terminal, "Backups")
    later = system.upload()
    system.operate(f"token revoke --zone shop {token['id']}")
    with system.load(uploads=False) as load:
        output = restore_store(system, from_backup=True)
        check(later in output, f"the lost upload is not listed:\n{output}")
        system.await_healthy()
    # Edge nodes have seen newer versions of its records.
    system.await_served(system.upload(later))
    system.desk.run("chmod 600 revoked.token; cinnabar cert list shop --url https://keys.example.com --token-file "
                    "revoked.token --ca hosts/machines/authority-ca.pem && exit 1 || [ $? = 4 ]")
    return f"lists the lost upload, keeps a revocation; {load}"


def lost_quorum(system):
    kept = system.upload()
    system.await_served(kept)
    with system.load(uploads=False) as load:
        for name in AUTHORITIES:
            system.hosts[name].run("systemctl stop cinnabar-voter; rm -r /var/lib/cinnabar/voter/data")
        system.recovery.run(system.terminal, "Lost quorum")
        restore_store(system, from_backup=False)
        system.await_healthy()
        system.await_served(kept)
    return str(load)


def full_disk(system):
    def await_health(health):
        wait_for(health, lambda: sum(node["health"] == health and node["node"] in CORE
                                     for node in system.operate("status")["nodes"]) == 3)

    with system.load(uploads=False) as load:
        for name in CORE:
            system.hosts[name].leave_free(50 << 20)
        await_health("disk-full")
        system.recovery.run(system.terminal, "Full disk", 0)
        for name in CORE:
            system.hosts[name].leave_free(None)
        await_health("ok")
        system.recovery.run(system.terminal, "Full disk", 1)
        # The test `disk_full` checks that a voter exits when its disk has no byte left.
        system.hosts["core-3"].run("systemctl stop cinnabar-voter")
        system.recovery.run(system.terminal, "Full disk", 2)
        system.await_healthy()
    return str(load)


def wrong_clock(system):
    """A voter's certificate was issued by a host whose clock was two days ahead."""
    host, tls = system.hosts["core-2"], "/var/lib/cinnabar/voter/tls"
    host.write("passphrase", PASSPHRASE)
    ahead = " ".join(f"{name}={value}" for name, value in host.clock(system.days + 2).items())
    with system.load(uploads=False) as load:
        host.run(f"""chmod 600 passphrase; mkdir ahead; cp -r {KEYS}/issuer ahead; rm ahead/issuer/*.sock
            {ahead} cinnabar-issuer issue --dir ahead --role voter --name core-2 --out {tls}/voter --force \
                --passphrase-file passphrase
            rm -r ahead passphrase; chown -R cinnabar-voter: {tls}; systemctl restart cinnabar-voter""")
        wait_for("the voter's complaint", lambda: "is not valid yet" in host.journal("-u", "cinnabar-voter"))
        system.recovery.run(system.terminal, "Wrong clock")
        output = system.recovery.run(system.terminal, "Expired certificate", 2, {"core-3": "core-2"})
        check("remove-voter" not in output, output)
        system.await_healthy()
    return str(load)


def upgrade(system):
    for package in ("cinnabar", "cinnabar-authority"):
        shutil.copy(next(system.packages(2).glob(f"{package}_*")), system.desk.file("."))
    for name in system.machines:
        system.upgrading.run(system.terminal, "Steps", 0, {"fra-1": name})
    system.await_served(SITE)
    with system.load() as load:
        for name in (name for name in system.hosts if name.startswith(("core", "relay"))):
            words = {"core-1": name} | ({} if name in AUTHORITIES else {" cinnabar-authority_*.deb": ""})
            system.upgrading.run(system.terminal, "Steps", 1, words)
        system.upgrading.run(system.terminal, "Steps", 2)
        system.await_healthy()
    count = 0
    for host in system.running():
        for unit in host.units():
            program = host.run(f"readlink /proc/{host.show(unit, 'MainPID')}/exe; dpkg-query --show cinnabar")
            check("deleted" not in program and program.endswith("-2\n"), f"{unit} on {host.name}: {program}")
            count += 1
    return f"{count} processes; during that of the hosts, {load}"


def revoked(system):
    page = system.recovery
    system.machines.remove("ber-1")
    output = page.run(system.terminal, "Revoked machine", 0, {"fra-1": "ber-1"})
    found = re.search(rf"shop/(\S+) .* {SITE}", output)
    check(found, f"{SITE} is not listed:\n{output}")

    def is_refused():
        try:
            system.visit("ber-1")
        except OSError as error:
            return "alert" in str(error)

    wait_for("the revoked machine serves nobody", is_refused)
    system.unseal()
    await_rotation(system, system.operate("rotate start --because-of ber-1")["generation"] + 1)
    files = system.certificate(SITE)
    page.run(system.terminal, "Revoked machine", 1, {"shop ID": f"shop {found[1]}", "new.": f"{files}."})
    system.hosts["ber-1"].cut_power()
    system.add("ber-2")
    system.desk.run("sed -i s/ber-1/ber-2/ plan.toml")
    system.production.run(system.terminal, "Changing the plan")
    enrol(system, "ber-2")
    system.machines.append("ber-2")
    system.await_healthy()
    return "it serves nobody; after a rotation it returns with a new id"


def day_8(system):
    """No authority runs for eight days. One machine is off for 37 days, and the operator's certificate expires."""
    away = system.machines.pop()
    system.hosts[away].shut_down()

    def advance(days):
        system.days += days
        running = {host: host.units() for host in system.running()}
        in_parallel(lambda host: running[host] and host.run(f"systemctl stop {' '.join(running[host])}"), running)
        in_parallel(lambda host: host.set_clock(system.days), system.hosts.values())
        in_parallel(lambda host: running[host] and host.run(f"systemctl start {' '.join(running[host])}"), running)

    def lasts(name, file, days):
        command = f"openssl x509 -in /var/lib/cinnabar/{file} -checkend {days * 86400}"
        return system.hosts[name].run(command, may_fail=True) is not None

    files = [(name, "voter/tls/voter.pem") for name in CORE] + [(name, "edge/tls.crt") for name in system.machines]
    files += [(name, "authority/serve/tls/authority.pem") for name in AUTHORITIES]
    # The first certificates of the hosts last for 30 days, later ones for seven.
    advance(29)
    wait_for("all renew their certificates", lambda: all(lasts(*file, 6) for file in files))
    system.await_healthy()
    for name in AUTHORITIES:
        system.hosts[name].run("systemctl stop cinnabar-authority cinnabar-issuer")
    advance(8)
    check(not any(lasts(*file, 0) for file in files), "a certificate has not expired")
    wait_for("the holder serves", lambda: system.visit("fra-1"))
    wait_for("ams-1 reports that it gets no signatures", lambda: system.probe("ams-1", "cinnabar-edge")[0] == 503)
    began = time.monotonic()
    for name in AUTHORITIES:
        system.recovery.run(system.terminal, "Expired certificate", 0, {"core-1": name})
    wait_for("all renew their certificates", lambda: all(lasts(*file, 6) for file in files), 660)
    system.await_served(SITE, wait_for("an upload", system.upload))
    healed = time.monotonic() - began
    check(system.desk.run(". ./.session; cinnabar dc list", may_fail=True) is None, "an expired operator is accepted")
    system.recovery.run(system.terminal, "Expired certificate", 1)
    system.boot(away)
    wait_for("the expired machine serves its own keys", lambda: system.visit(away))
    check(not lasts(away, "edge/tls.crt", 0), "it was renewed after 37 days")
    system.recovery.run(system.terminal, "Expired certificate", 3, {"fra-1": away})
    system.machines.append(away)
    system.await_healthy()
    return f"healed {healed:.0f} s after the authorities started, without tokens; an operator and a machine return"


ALL = {drill.__name__.replace("_", "-"): drill for drill in [
    packages, setup, doctor, reload, service, watchdog, reboot, failover, rotation, lost_host, move, grow, lost_all,
    restore, lost_quorum, full_disk, wrong_clock, upgrade, revoked, day_8,
]}
SHORT = ["doctor", "reload", "failover", "lost-all"]


def select(names, is_short):
    """The drills to run, with those that they need. `packages` runs only by its name."""
    names = set(names or (SHORT if is_short else ALL.keys() - {"packages"}))
    if names - {"packages"}:
        names.add("setup")
    if names & {"revoked", "day-8"}:
        names.add("grow")
    return [(name, drill) for name, drill in ALL.items() if name in names]
