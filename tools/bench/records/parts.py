"""The measurements, and their goals. Each part returns rows for report.py."""

import contextlib
import functools
import itertools
import json
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import tables
from report import row
from servers import MIB, Cinnabar, Valkey, one_processor
from tables import Connection

# GETs in flight.
PIPELINE = 100
# Passes of GETs of which the median counts; one more comes first.
PASSES = 3
# For each figure of a node: its name, its unit, and the greatest ratio to Valkey's.
FIGURES = {
    "load": ("processor time to take in the table", "s", 2),
    "copy": ("first copy, until it answers", "s", 1),
    "copy_cpu": ("processor time of the first copy", "s", None),
    "rss": ("resident memory after the reads", "MiB", 1.25),
    "anonymous": ("anonymous memory after the reads", "MiB", 0.5),
    "disk": ("disk of the state, without the log", "MiB", 1.5),
    "gets": ("processor time of random GETs", "s", 1),
    "cold_gets": ("the same after a restart", "s", 2),
    "restart": ("restart, until it answers", "s", None),
}
RESTART_MAX_S = 1
LARGE_OVER_SMALL_MAX = 1.5
ANONYMOUS_MAX_MIB = 256

ZIPF, BUDGET_SHARE = 0.99, 0.1
CACHE_DISK_MAX, MISS_MAX_US, HIT_RATE_GAP_MAX = 0.2, 1000, 3
# Requests of which a latency is the median.
SAMPLES = 5000
MISSES = 'cinnabar_kv_value_cache_requests_total{result="miss"}'


def progress(line):
    print(time.strftime("%T"), line, file=sys.stderr, flush=True)


@contextlib.contextmanager
def started(options, kind):
    # The path of a socket has at most 107 bytes. The data is next to the report, because /tmp may be in memory.
    with tempfile.TemporaryDirectory(dir=options.out, prefix="run-") as data, tempfile.TemporaryDirectory() as sockets:
        with kind(Path(data), Path(sockets), *([options.binary] if kind is Cinnabar else [])) as system:
            yield system


def read(server, table, numbers, depth=PIPELINE):
    """Returns the server's processor time for these GETs."""
    numbers, seconds = iter(numbers), 0
    with Connection(server.socket) as connection:
        # Prepared in advance, so that the server hardly waits for this client.
        while block := list(itertools.islice(numbers, depth * 1000)):
            batches = [table.gets(block[first : first + depth]) for first in range(0, len(block), depth)]
            before = server.cpu_s()
            for batch in batches:
                connection.expect(*batch)
            seconds += server.cpu_s() - before
    return seconds


def serve(server, table, gets):
    """Measures a node that has the table: reads, memory, disk, and a restart."""
    source = random.Random(3)

    def one_pass():
        return read(server, table, source.choices(range(len(table)), k=gets))

    one_pass()
    figures = {"gets": statistics.median(one_pass() for _ in range(PASSES))}
    figures.update(rss=server.memory_mib("VmRSS"), anonymous=server.memory_mib("RssAnon"), disk=server.state_mib())
    server.stop()
    began = time.monotonic()
    server.start()
    server.await_record(*table.last())
    figures.update(restart=time.monotonic() - began, cold_gets=one_pass())
    return {**figures, "peak": server.peak_anonymous_mib}


@functools.cache
def measure(options, kind, records):
    """Returns the figures of the voter (Valkey: the primary) and of the replica."""
    with started(options, kind) as system:
        table = tables.small_records(system.directory / "table.csv", records)
        writer = system.start_writer()
        progress(f"{kind.__name__}: loading {records:,} records")
        before = writer.cpu_s()
        system.load(table)
        writer.settle()
        figures = {"voter": {"load": writer.cpu_s() - before}}
        progress(figures)

        replica = system.replica()
        began = time.monotonic()
        system.launch(replica).await_record(*table.last())
        seconds = time.monotonic() - began
        replica.settle()
        figures["replica"] = {"copy": seconds, "copy_cpu": replica.cpu_s(), "by": replica.copied_by()}
        progress(figures)
        for node, server in (("replica", replica), ("voter", writer)):
            figures[node].update(serve(server, table, options.keys))
            progress({node: figures[node]})
            server.stop()
        return figures


def each_figure(figures):
    for field, (name, unit, reach) in FIGURES.items():
        for node in (node for node in figures if field in figures[node]):
            how = f" ({figures[node]['by']})" if field == "copy" else ""
            yield node, field, f"{node}: {name}{how}", unit, reach


def small(options):
    ours, valkey = (measure(options, kind, options.keys) for kind in (Cinnabar, Valkey))
    rows = []
    for node, field, name, unit, reach in each_figure(ours):
        # Valkey answers only when everything is in memory, so its reads are always warm.
        peer = valkey[node]["gets" if field == "cold_gets" else field]
        rows.append(row(name, unit, ours[node][field], peer, reach, RESTART_MAX_S if field == "restart" else None))
    title = f"{options.keys:,} records of {tables.RECORD_BYTES} bytes, and as many GETs, {PIPELINE} in flight"
    return {"title": title, "peer": "Valkey", "rows": rows}


def large(options):
    few, many = (measure(options, Cinnabar, records) for records in (options.keys, options.large_keys))
    rows = []
    for node, field, name, unit, _ in each_figure(many):
        # Both sizes get the same number of GETs.
        scale = 1 if field in ("gets", "cold_gets") else options.keys / options.large_keys
        if field == "restart":
            rows.append(row(name, unit, many[node][field], few[node][field], most=RESTART_MAX_S))
        else:
            rows.append(row(name, unit, many[node][field] * scale, few[node][field], LARGE_OVER_SMALL_MAX))
    for node in many:
        name = f"{node}: peak of anonymous memory"
        rows.append(row(name, "MiB", many[node]["peak"], few[node]["peak"], most=ANONYMOUS_MAX_MIB))
    title = f"{options.large_keys:,} records; costs, except restart and peak, for {options.keys:,} records or GETs"
    return {"title": title, "peer": f"at {options.keys:,}", "rows": rows}


def latencies(servers, table, numbers):
    """Reads each record from every server in turn. Returns the p50 and the p99 of each, in microseconds."""
    with contextlib.ExitStack() as stack:
        turns = [(stack.enter_context(Connection(server.socket)), []) for server in servers]
        for count, n in enumerate(numbers):
            get = table.gets([n])
            for connection, times in turns[:: 1 if count % 2 else -1]:
                began = time.perf_counter_ns()
                connection.expect(*get)
                times.append((time.perf_counter_ns() - began) / 1000)
    return [statistics.quantiles(times, n=100)[49::49] for _, times in turns]


def best_choice(weights, lengths, budget):
    """The records with the most requests for each byte that fit into the budget, the best first."""
    order = sorted(range(len(lengths)), key=lambda n: -weights[n] / lengths[n])
    return [n for n, used in zip(order, itertools.accumulate(lengths[n] for n in order)) if used <= budget]


def read_through_cache(node, full, table, lengths, budget, warm_up):
    source, everything = random.Random(4), range(len(table))
    weights = [(rank + 1) ** -ZIPF for rank in everything]
    warming, measured = (source.choices(everything, weights, k=len(table) * times) for times in (warm_up, 1))
    best = best_choice(weights, lengths, budget)

    def counted(action, *arguments):
        before = node.metric(MISSES)
        return action(*arguments), node.metric(MISSES) - before

    progress(f"cache: {len(warming):,} reads to warm it up")
    read(node, table, warming, 8)
    _, misses = counted(read, node, table, measured, 8)
    rate = 100 - 100 * misses / len(measured)
    best_rate = 100 * sum(map(set(best).__contains__, measured)) / len(measured)

    popular = source.choices(best[: len(best) // 4], k=SAMPLES)
    latencies([node, full], table, popular)
    with one_processor(node, full):
        (hit, whole), hit_misses = counted(latencies, [node, full], table, popular)
    unread = sorted(set(everything).difference(warming, measured, popular))
    unread = source.sample(unread, min(SAMPLES, len(unread)))
    (miss,), misses = counted(latencies, [node], table, unread)
    if hit_misses > SAMPLES / 10 or misses < len(unread) * 0.9:
        raise RuntimeError(f"{MISSES} counted {hit_misses} of {SAMPLES} popular and {misses} of {len(unread)} new keys")
    return [
        row(f"hit, p50 ({hit_misses / SAMPLES:.1%} were misses)", "us", hit[0], whole[0], 1),
        row("miss, p50", "us", miss[0], most=MISS_MAX_US),
        row("miss, p99", "us", miss[1]),
        row(f"hit rate: best {best_rate:.1f} % less {rate:.1f} %", "points", best_rate - rate, most=HIT_RATE_GAP_MAX),
    ]


def cache(options):
    with started(options, Cinnabar) as system:
        table, lengths = tables.long_values(system.directory / "table.csv", options.cache_mib * MIB)
        budget = int(sum(lengths) * BUDGET_SHARE)
        system.start_writer()
        # The smallest read cache: the default one is larger than the budget, and would answer in its place.
        full = system.launch(system.replica("full", cache_bytes="1MiB"))
        settings = {"cache_bytes": "1MiB", "cache_namespaces": tables.NAMESPACE, "value_cache_bytes": budget}
        node = system.launch(system.replica("cache", full, **settings))
        progress(f"cache: loading {len(table):,} records")
        system.load(table)
        for server in (full, node):
            server.await_record(*table.last())
            server.settle()
        rows = read_through_cache(node, full, table, lengths, budget, options.warm_up)
        node.settle()
        whole = (server.disk_mib("snapshots", "fetch") for server in (node, full))
        rows.append(row("disk, with the log", "MiB", *whole, CACHE_DISK_MAX))
        rows.append(row("disk, without the log", "MiB", node.state_mib(), full.state_mib(), CACHE_DISK_MAX))
    title = f"Cache node: {options.cache_mib:,} MiB of values of 2 to 20 KiB, Zipf {ZIPF}, budget {BUDGET_SHARE:.0%}"
    return {"title": title, "peer": "full replica", "rows": rows}


def puts(options):
    """Takes the figures from the report of tools/bench/benches/kv."""
    report = json.loads((options.out / "kv.json").read_text())
    times = {(put["system"], put["value_bytes"], put["clients"]): 1e6 / put["per_second"] for put in report["puts"]}
    rows = []
    for size, clients in sorted({point[1:] for point in times}):
        both = (times.get((system, size, clients)) for system in ("cinnabar", "etcd"))
        # A single client measures the disk's syncs, and has no goal.
        rows.append(row(f"put of {size:,} bytes, {clients} in flight", "us", *both, 1 if clients > 1 else None))
    title = f"Puts at three voters, commit {report['commit']}: elapsed time for each put"
    return {"title": title, "peer": f"etcd {report['etcd'] or 'is missing'}", "rows": rows}
