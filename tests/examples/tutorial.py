"""Against `cinnabar dev`: the lines of the README and of services.md, with their printed output, and examples/go."""

import re
import shlex

from pages import ROOT
from shell import EXIT_POLICY, Failure, wait
from walkthrough import reserve_ports

# The default port marks the range as taken.
PORT = {"cinnabar dev": "cinnabar dev --port 7410", "127.0.0.1:7400": "127.0.0.1:7410"}
# Written by `scripts/setup docs`.
GO_ENVIRONMENT = ROOT / "var/tools/go/env"


def run(shell, pages, report):
    with reserve_ports(shell):
        readme(shell, pages["README.md"])
        services(shell, pages["docs/services.md"])
        pages["docs/rollouts.md"].rest(shell)
        http(shell, pages["docs/http.md"])
        if GO_ENVIRONMENT.exists():
            go_example(shell)
            report("passed", "examples/go")
        else:
            report("skipped", "examples/go: Go is missing: run scripts/setup docs")
        pages["docs/services.md"].rest(shell)


def start(shell, page):
    page.placeholders = dict(PORT)
    page.only(shell, "cinnabar dev", background="dev.out")
    wait("the store is ready", lambda: "is ready" in shell.read("dev.out"))


def readme(shell, page):
    shell.run("mkdir readme; cd readme")
    first, last = (page.pending.index(page.find(words)) for words in ("cinnabar dev", "--unix-socket"))
    following = page.pending[first + 1:last + 1]
    start(shell, page)
    for line in following:
        compared(shell, page, line.command)
    shell.stop("cinnabar dev")
    shell.run("cd")


def compared(shell, page, words, **options):
    """Runs a line. Its output must have the lines below it, where `...` and a leading index stand for any text."""
    line = page.find(words)
    below = page.text.splitlines()[int(line.place.rpartition(":")[2]):]
    output = page.only(shell, words, **options)
    for row in below:
        if not re.match(r"    [^$]", row):
            break
        parts = re.split(r" *\.\.\. *|^\d+ *", row.strip())
        pattern = ".*".join(re.escape(part) for part in parts)
        if not any(re.fullmatch(pattern, printed) for printed in output.splitlines()):
            raise Failure(f"{line.place}: the output lacks `{row.strip()}`\n{output}")


def through(shell, page, words, **options):
    while page.find(words) != page.pending[0]:
        compared(shell, page, "")
    compared(shell, page, words, **options)


def services(shell, page):
    """Leaves the last line, which stops the store."""
    for name, words in {"table.csv": "key,value", "health.py": "class Health", "plan.toml": "[check]"}.items():
        shell.write(name, page.sample(words))
    start(shell, page)
    through(shell, page, "/v1/watch/")
    shell.run("grep -q progress changes", eventually=True)
    through(shell, page, "grep jobs", eventually=True)
    through(shell, page, "publish redirects cut.csv", expect=EXIT_POLICY)
    good = shell.json("cinnabar kv history service/redirects//jobs")["items"][1]["index"]
    page.placeholders |= {f"{flag} 9": f"{flag} {good}" for flag in ("--from", "--to")}
    through(shell, page, "health.py")
    shell.run("curl -f http://127.0.0.1:7480/healthz", eventually=True)
    through(shell, page, "bad.jsonl --rollout", expect=1)
    through(shell, page, "table.csv --rollout")


def http(shell, page):
    page.placeholders = PORT
    through(shell, page, "sock http://localhost/v1/kv/")
    page.only(shell, "?initial", background="initial")
    wait("the watch has the content", lambda: "https://example.com/new" in shell.read("initial"))


def go_example(shell):
    """Builds with Debian's libraries, which need GOPATH in place of modules. Uses the tutorial's store and service."""
    root, environment = shlex.quote(str(ROOT)), shlex.quote(str(GO_ENVIRONMENT))
    shell.run(f"mkdir -p go/src; cp -r {root}/examples/go go/src/cinnabar; ln -s {root}/kv go/kv")
    shell.run(f"(. {environment} && GOPATH=~/go:$GOPATH && cd go/src/cinnabar && go generate main.go && "
              "! gofmt -l main.go | grep . && go build -o ~/example)")
    key = "service/redirects//go"
    shell.run("./example watch ~/store/kv.sock service/redirects/ > go.out 2>&1 &")
    shell.run("grep watching go.out", eventually=True)
    shell.run(f"./example put localhost:7410 {key} first")
    shell.run(f"./example get ~/store/kv.sock {key} | grep -x first")
    if "PermissionDenied" not in shell.run("./example put localhost:7410 service/demo/key value", expect=1):
        raise Failure("examples/go: a write to another namespace must be denied")
    shell.stop("cinnabar dev")
    shell.run("cinnabar dev --dir store > dev.out &")
    shell.run(f"./example put 127.0.0.1:7410 {key} second", eventually=True)
    wait("the watch resumes or ends", lambda: "second" in shell.read("go.out") or not shell.signal("example watch", 0))
    if re.findall(f"KIND_PUT {key} (.*)", shell.read("go.out")) != ["first", "second"]:
        raise Failure(f"examples/go: the watch must print each change once\n{shell.read('go.out')}")
