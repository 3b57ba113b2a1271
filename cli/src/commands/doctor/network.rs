//! Checks of a process's ports, of the addresses that it advertises, and of the hosts that it connects to.
//!
//! Listeners and their processes are read from `/proc`, see proc(5): binding a port to test it could take the port from
//! a process that is starting.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;

use cinnabar_runtime::Env;

use super::finding::{Finding, Status, Verdict};
use super::service::Service;

const LISTENERS: [&str; 7] =
    ["listen", "signer.listen", "customers.listen", "keyless.listen", "resp_listen", "admin_listen", "metrics_listen"];
/// Keys with an advertised address, each with the key of its listener.
const ADVERTISED: [(&str, &str); 2] = [("advertise", "listen"), ("signer.advertise", "signer.listen")];
/// Keys with hosts that the process connects to; one of each key is enough.
const PEERS: [&str; 5] = ["upstreams", "voters", "renew_from", "authority.address", "peers"];
/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// Runs all checks of the network.
pub async fn check(service: &Service, env: &Env) -> Vec<Finding> {
    let (name, sockets, mut findings) = (service.kind.name, listening_sockets(), Vec::new());
    for (key, address) in service.each(&LISTENERS) {
        findings.push(port(service, address, &sockets).of(name, "port", &key));
    }
    for (key, listen_key) in ADVERTISED {
        let Some((listen_key, listen)) = service.each(&[listen_key]).pop() else { continue };
        let Some((key, address)) = service.each(&[key]).pop() else { continue };
        let Ok(listen) = listen.parse() else { continue };
        findings.push(advertised(address, &listen_key, listen, env).await.of(name, "address", &key));
    }
    for (key, hosts) in PEERS.iter().filter_map(|key| service.get(key)) {
        let hosts: Vec<&str> = hosts.iter().flat_map(|list| list.split(',')).collect();
        let mut verdict = peers(&hosts, env).await;
        // An authority works without the others.
        if key == "peers" {
            verdict.status = verdict.status.min(Status::Warn);
        }
        findings.push(verdict.of(name, "peers", &key));
    }
    findings
}

fn port(service: &Service, address: &str, sockets: &[(SocketAddr, String)]) -> Verdict {
    let Ok(address) = address.parse::<SocketAddr>() else {
        return Verdict::fail(format!("`{address}` is no address"), "write IP:PORT, and IPv6 in brackets");
    };
    let unit = format!("cinnabar-{}", service.kind.name);
    if !address.ip().is_unspecified() && !is_local(address.ip()) {
        return Verdict::fail(format!("{} is not an address of this host", address.ip()), "listen on [::]");
    }
    let overlaps = |bound: SocketAddr| {
        bound.port() == address.port() && (accepts(bound.ip(), address.ip()) || accepts(address.ip(), bound.ip()))
    };
    let Some((bound, inode)) = sockets.iter().find(|(bound, _)| overlaps(*bound)) else {
        let fix = format!("`systemctl restart {unit}`; if that fails, read `journalctl -u {unit}`");
        return Verdict::fail(format!("nothing listens on {address}"), fix);
    };
    // On a host without IPv6, `[::]` becomes `0.0.0.0`.
    let is_fallback = address.ip().is_unspecified() && bound.ip().is_unspecified() && !has_ipv6();
    match holder(inode) {
        None => Verdict::warn(format!("an unknown process listens on {bound}"), "run this command as root"),
        Some((pid, arguments)) if !service.kind.is_run_by(&arguments) => Verdict::fail(
            format!("{bound} is taken by process {pid}, {}", arguments.first().map_or("", String::as_str)),
            format!("stop that process or choose another port, then `systemctl restart {unit}`"),
        ),
        Some(_) if bound.ip() == address.ip() || is_fallback => Verdict::ok(format!("listens on {bound}")),
        Some(_) => {
            Verdict::fail(format!("listens on {bound}, not on {address}"), format!("`systemctl restart {unit}`"))
        }
    }
}

async fn advertised(address: &str, listen_key: &str, listen: SocketAddr, env: &Env) -> Verdict {
    let resolved: Vec<SocketAddr> = match tokio::net::lookup_host(address).await {
        Ok(resolved) => resolved.collect(),
        Err(error) => return Verdict::fail(format!("{address}: {error}"), "write HOST:PORT with a name that resolves"),
    };
    let mut verdicts = Vec::new();
    for target in resolved {
        let (ip, dialled) = (target.ip(), env.net.dial(&target.to_string()).await.map(drop));
        verdicts.push(match dialled {
            Ok(()) if !is_local(ip) => Verdict::warn(
                format!("{target} answers, but is not an address of this host"),
                "unless NAT or a load balancer leads here, advertise an address of `ip address`",
            ),
            Err(error) if !is_local(ip) => Verdict::fail(
                format!("{target} is not an address of this host, and does not answer: {error}"),
                "advertise an address of `ip address`; behind NAT, test it from another host",
            ),
            // Debian's /etc/hosts gives the host's own name a loopback address, which other hosts do not get.
            _ if ip.is_loopback() && !listen.ip().is_loopback() && address.parse::<SocketAddr>().is_err() => {
                Verdict::warn(format!("{address} resolves to {ip} here"), "test it from another host")
            }
            _ if !accepts(listen.ip(), ip) => Verdict::fail(
                format!("advertises {target}, but listens only on {listen}"),
                format!("set `{listen_key}` to \"[::]:{}\"", listen.port()),
            ),
            Err(error) => Verdict::fail(
                format!("{target}: {error}"),
                format!("start the process, advertise the port of `{listen_key}`, and open it in the firewall"),
            ),
            Ok(()) if ip.is_loopback() => Verdict::warn(
                format!("only this host can reach {target}"),
                "if the system has other hosts, advertise an address of `ip address`",
            ),
            Ok(()) => Verdict::ok(format!("{address} is this host, and answers")),
        });
    }
    // Callers try every address of a name, so one that works is enough.
    let works = verdicts.iter().any(|verdict| verdict.status != Status::Fail);
    let worst = verdicts.into_iter().max_by_key(|verdict| verdict.status);
    let mut worst = worst.unwrap_or_else(|| Verdict::fail(format!("{address} has no address"), "correct the name"));
    if works {
        worst.status = worst.status.min(Status::Warn);
    }
    worst
}

async fn peers(hosts: &[&str], env: &Env) -> Verdict {
    let dial = |host: &&str| {
        let (net, host) = (env.net.clone(), (*host).to_owned());
        tokio::spawn(async move { net.dial(&host).await.err().map(|error| format!("{host}: {error}")) })
    };
    let mut silent = Vec::new();
    for dialled in hosts.iter().map(dial).collect::<Vec<_>>() {
        silent.extend(dialled.await.unwrap_or_else(|error| Some(error.to_string())));
    }
    let fix = "run this command on that host; check the route and the firewalls between";
    match silent.len() {
        0 => Verdict::ok(format!("{0} of {0} answer", hosts.len())),
        all if all == hosts.len() => Verdict::fail(silent.join("; "), fix),
        _ => Verdict::warn(silent.join("; "), fix),
    }
}

/// Does a listener on `bound` get the connections to `target`? Our listeners on `[::]` also accept IPv4.
fn accepts(bound: IpAddr, target: IpAddr) -> bool {
    bound == target || bound.is_unspecified() && (bound.is_ipv6() || target.is_ipv4())
}

fn is_local(ip: IpAddr) -> bool {
    !ip.is_unspecified() && UdpSocket::bind((ip, 0)).is_ok()
}

fn has_ipv6() -> bool {
    Path::new("/proc/net/tcp6").exists()
}

/// Address and inode of every listening TCP socket.
fn listening_sockets() -> Vec<(SocketAddr, String)> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, LISTEN, _, _, _, _, _, inode, ..] = fields[..] else { return None };
        let (ip, port) = local.split_once(':')?;
        // The address is printed as 32-bit numbers in the processor's byte order.
        let words = hex::decode(ip).ok()?;
        let bytes = words.as_chunks().0.iter().flat_map(|word| u32::from_be_bytes(*word).to_ne_bytes());
        let bytes: Vec<u8> = bytes.collect();
        let ip = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
        let ip = ip.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
        Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), inode.to_owned()))
    };
    tables.iter().flat_map(|table| table.lines()).filter_map(socket).collect()
}

/// Id and command line of a process that has this socket. Only root sees those of other users.
fn holder(inode: &str) -> Option<(u32, Vec<String>)> {
    let link = format!("socket:[{inode}]");
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let mut descriptors = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        descriptors.find(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == Path::new(&link)))?;
        let arguments = fs::read(process.path().join("cmdline")).ok()?;
        Some((pid, String::from_utf8_lossy(&arguments).split('\0').map(str::to_owned).collect()))
    })
}
