//! Three lists of commands: those that are served, those that are refused because they write, and those with advice
//! instead.
//!
//! Source: the command table of Redis 7. Arity includes the name; a negative one is a minimum.

/// Kind of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Kind {
    Get,
    Mget,
    Exists,
    Strlen,
    Getrange,
    Type,
    Ttl,
    Pttl,
    Dbsize,
    Scan,
    CinnabarGet,
    Multi,
    Exec,
    Discard,
    Subscribe,
    Psubscribe,
    Unsubscribe,
    Punsubscribe,
    ReadMode,
    Role,
    Config,
    Ping,
    Echo,
    Select,
    Hello,
    Auth,
    Client,
    Command,
    Info,
    Reset,
    Quit,
}

/// One command, as `COMMAND` describes it.
#[derive(Debug)]
pub struct Spec {
    /// Name, in lower case.
    pub name: &'static str,
    /// Kind of the command.
    pub kind: Kind,
    /// Number of arguments including the name; negative: at least that many.
    pub arity: i64,
    /// Redis's flags.
    pub flags: &'static [&'static str],
    /// Positions of the first and the last key, the latter counted from the end if negative; 0 if there is none.
    pub keys: (u64, i64),
}

const READ: &[&str] = &["readonly", "fast"];
const SLOW_READ: &[&str] = &["readonly"];
const PUBSUB: &[&str] = &["pubsub", "loading", "stale"];
const TALK: &[&str] = &["loading", "stale", "fast"];

const fn spec(name: &'static str, kind: Kind, arity: i64, flags: &'static [&'static str], keys: (u64, i64)) -> Spec {
    Spec { name, kind, arity, flags, keys }
}

/// Every command that is served, the most frequent first.
pub const COMMANDS: &[Spec] = &[
    spec("get", Kind::Get, 2, READ, (1, 1)),
    spec("mget", Kind::Mget, -2, READ, (1, -1)),
    spec("cinnabar.get", Kind::CinnabarGet, -2, READ, (1, 1)),
    spec("exists", Kind::Exists, -2, READ, (1, -1)),
    spec("strlen", Kind::Strlen, 2, READ, (1, 1)),
    spec("getrange", Kind::Getrange, 4, SLOW_READ, (1, 1)),
    spec("type", Kind::Type, 2, READ, (1, 1)),
    spec("ttl", Kind::Ttl, 2, READ, (1, 1)),
    spec("pttl", Kind::Pttl, 2, READ, (1, 1)),
    spec("scan", Kind::Scan, -2, SLOW_READ, (0, 0)),
    spec("dbsize", Kind::Dbsize, 1, READ, (0, 0)),
    spec("multi", Kind::Multi, 1, TALK, (0, 0)),
    spec("exec", Kind::Exec, 1, TALK, (0, 0)),
    spec("discard", Kind::Discard, 1, TALK, (0, 0)),
    spec("subscribe", Kind::Subscribe, -2, PUBSUB, (0, 0)),
    spec("psubscribe", Kind::Psubscribe, -2, PUBSUB, (0, 0)),
    spec("unsubscribe", Kind::Unsubscribe, -1, PUBSUB, (0, 0)),
    spec("punsubscribe", Kind::Punsubscribe, -1, PUBSUB, (0, 0)),
    spec("readonly", Kind::ReadMode, 1, TALK, (0, 0)),
    spec("readwrite", Kind::ReadMode, 1, TALK, (0, 0)),
    spec("role", Kind::Role, 1, TALK, (0, 0)),
    spec("config", Kind::Config, -3, TALK, (0, 0)),
    spec("ping", Kind::Ping, -1, TALK, (0, 0)),
    spec("echo", Kind::Echo, 2, TALK, (0, 0)),
    spec("select", Kind::Select, 2, TALK, (0, 0)),
    spec("hello", Kind::Hello, -1, TALK, (0, 0)),
    spec("auth", Kind::Auth, -2, TALK, (0, 0)),
    spec("client", Kind::Client, -2, TALK, (0, 0)),
    spec("command", Kind::Command, -1, TALK, (0, 0)),
    spec("info", Kind::Info, -1, TALK, (0, 0)),
    spec("reset", Kind::Reset, 1, TALK, (0, 0)),
    spec("quit", Kind::Quit, -1, TALK, (0, 0)),
];

/// Commands of Redis that change something.
#[rustfmt::skip]
pub const WRITES: &[&str] = &[
    "append", "bitfield", "bitop", "blmove", "blmpop", "blpop", "brpop", "brpoplpush", "bzmpop", "bzpopmax",
    "bzpopmin", "copy", "decr", "decrby", "del", "expire", "expireat", "flushall", "flushdb", "function", "geoadd",
    "geosearchstore", "getdel", "getex", "getset", "hdel", "hexpire", "hexpireat", "hincrby", "hincrbyfloat",
    "hmset", "hpersist", "hpexpire", "hpexpireat", "hset", "hsetnx", "incr", "incrby", "incrbyfloat", "linsert",
    "lmove", "lmpop", "lpop", "lpush", "lpushx", "lrem", "lset", "ltrim", "migrate", "move", "mset", "msetnx",
    "persist", "pexpire", "pexpireat", "pfadd", "pfmerge", "psetex", "publish", "rename", "renamenx", "restore",
    "rpop", "rpoplpush", "rpush", "rpushx", "sadd", "sdiffstore", "set", "setbit", "setex", "setnx", "setrange",
    "sinterstore", "smove", "spop", "spublish", "srem", "sunionstore", "swapdb", "unlink", "xack", "xadd",
    "xautoclaim", "xclaim", "xdel", "xgroup", "xreadgroup", "xsetid", "xtrim", "zadd", "zdiffstore", "zincrby",
    "zinterstore", "zmpop", "zpopmax", "zpopmin", "zrangestore", "zrem", "zremrangebylex", "zremrangebyrank",
    "zremrangebyscore", "zunionstore",
];

/// Commands that clients send although they need not, each with advice.
pub const ADVICE: &[(&str, &str)] = &[
    ("keys", "use SCAN with MATCH"),
    ("watch", "use CINNABAR.GET, which returns the index of the last write"),
    ("monitor", "clients do not see each other's commands here"),
    ("eval", "there are no scripts here"),
    ("evalsha", "there are no scripts here"),
];

fn is(name: &[u8], known: &str) -> bool {
    name.eq_ignore_ascii_case(known.as_bytes())
}

/// Finds a served command; upper and lower case are equal.
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    COMMANDS.iter().find(|spec| is(name, spec.name))
}

/// Does a command of this name write, in Redis?
pub fn writes(name: &[u8]) -> bool {
    WRITES.iter().any(|known| is(name, known))
}

/// Advice for a command that is not served.
pub fn advice(name: &[u8]) -> Option<(&'static str, &'static str)> {
    ADVICE.iter().find(|(known, _)| is(name, known)).copied()
}

impl Spec {
    /// Does the command change subscriptions?
    pub fn is_pubsub(&self) -> bool {
        self.flags == PUBSUB
    }

    /// Is this number of arguments allowed, including the name?
    pub fn takes(&self, count: usize) -> bool {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        if self.arity < 0 { count >= -self.arity } else { count == self.arity }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_name_has_two_meanings() {
        let mut names: Vec<&str> = COMMANDS.iter().map(|spec| spec.name).collect();
        names.extend(WRITES);
        names.extend(ADVICE.iter().map(|(name, _)| name));
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all);
        assert!(names.iter().all(|name| !name.bytes().any(|byte| byte.is_ascii_uppercase())));
    }

    #[test]
    fn the_page_lists_the_commands() {
        let page = include_str!("../../../../docs/redis.md");
        let section = page.split("\n## ").find(|section| section.starts_with("Commands")).unwrap();
        let cells = section.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
        let quoted = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
        let listed = quoted.map(|usage| usage.split(' ').next().unwrap().to_lowercase()).collect::<BTreeSet<_>>();
        assert_eq!(listed, COMMANDS.iter().map(|spec| spec.name.to_owned()).collect::<BTreeSet<_>>());
    }

    #[test]
    fn names_are_found_in_any_case() {
        assert_eq!(find(b"GeT").map(|spec| spec.kind), Some(Kind::Get));
        assert!(find(b"gett").is_none() && find(b"").is_none() && find(b"set").is_none());
        assert!(writes(b"FlushAll") && !writes(b"GET"));
    }

    #[test]
    fn arity_is_exact_or_least() {
        let (get, mget) = (find(b"get").unwrap(), find(b"mget").unwrap());
        assert!(get.takes(2) && !get.takes(1) && !get.takes(3));
        assert!(mget.takes(2) && mget.takes(1000) && !mget.takes(1));
    }
}
