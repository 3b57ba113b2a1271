//! The first commands of clients: `HELLO`, `AUTH`, `CLIENT`, `CONFIG`, `RESET`.
//!
//! Invariant: these commands answer what client libraries need at the start, and change only the connection. There are
//! no passwords: the kernel names the caller.

use super::commands;
use super::failure::{Failure, Quoted};
use super::glob::Glob;
use super::limits::{NAME_BYTES_MAX, PATTERN_BYTES_MAX};
use super::parser::Args;
use super::reply::{Reply, Version};
use super::session::{Session, number};
use super::subscriptions::Subscriptions;
use super::tracking::Tracking;
use super::{REDIS_VERSION, Source};

/// The only user; any password is accepted, as for Redis's default user.
const USER: &[u8] = b"default";
/// The parameters of `CONFIG GET`.
const PARAMETERS: [(&str, &str); 5] = [
    ("notify-keyspace-events", "g$KE"),
    ("databases", "1"),
    ("replica-read-only", "yes"),
    ("save", ""),
    ("appendonly", "no"),
];

/// Is the argument the first of two words?
fn switch(arg: Option<&[u8]>, yes: &str, no: &str) -> Result<bool, Failure> {
    let is = |known: &str| arg.is_some_and(|arg| arg.eq_ignore_ascii_case(known.as_bytes()));
    if is(yes) || is(no) { Ok(is(yes)) } else { Err(Failure::Syntax) }
}

fn check_name(name: &[u8]) -> Result<&[u8], Failure> {
    let visible = name.iter().all(u8::is_ascii_graphic);
    if visible && name.len() <= NAME_BYTES_MAX { Ok(name) } else { Err(Failure::Name) }
}

fn check_user(user: &[u8]) -> Result<(), Failure> {
    if user == USER { Ok(()) } else { Err(Failure::User) }
}

impl<S: Source> Session<S> {
    pub(super) fn hello(&mut self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        let version = match args.get(1) {
            None => reply.version,
            Some(version) => match number(version).map_err(|_| Failure::VersionNumber)? {
                2 => Version::Resp2,
                3 => Version::Resp3,
                _ => return Err(Failure::Version),
            },
        };
        let mut name = None;
        let mut options = args.rest(2);
        while let Some(option) = options.next() {
            let wrong = || Failure::HelloOption(Quoted::new(option));
            if option.eq_ignore_ascii_case(b"auth") {
                let user = options.next().ok_or_else(wrong)?;
                options.next().ok_or_else(wrong)?;
                check_user(user)?;
            } else if option.eq_ignore_ascii_case(b"setname") {
                name = Some(check_name(options.next().ok_or_else(wrong)?)?);
            } else {
                return Err(wrong());
            }
        }
        if version == Version::Resp2 && self.tracking.is_some() {
            return Err(Failure::Usage("RESP2 has no invalidations: send CLIENT TRACKING OFF first"));
        }
        reply.version = version;
        if let Some(name) = name {
            self.name = name.to_vec();
        }
        reply.map(8);
        // redis-py uses its cache only with a server of this name.
        for (what, is) in [("server", "redis"), ("version", REDIS_VERSION), ("cinnabar", env!("CARGO_PKG_VERSION"))] {
            reply.bulk(what.as_bytes());
            reply.bulk(is.as_bytes());
        }
        reply.bulk(b"proto");
        reply.integer(if version == Version::Resp3 { 3 } else { 2 });
        reply.bulk(b"id");
        reply.integer(self.id);
        for (what, is) in [("mode", "standalone"), ("role", "replica")] {
            reply.bulk(what.as_bytes());
            reply.bulk(is.as_bytes());
        }
        reply.bulk(b"modules");
        reply.array(0);
        Ok(())
    }

    pub(super) fn auth(&self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        match (args.len(), args.get(1)) {
            (3, Some(user)) => check_user(user)?,
            (2, _) => return Err(Failure::Password),
            _ => return Err(Failure::Syntax),
        }
        reply.simple("OK");
        Ok(())
    }

    pub(super) fn client(&mut self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        let word = args.get(1).unwrap_or_default();
        let is = |known: &str| word.eq_ignore_ascii_case(known.as_bytes());
        match args.len() {
            2 if is("id") => reply.integer(self.id),
            2 if is("getname") => reply.bulk_or_nil(Some(&self.name[..]).filter(|name| !name.is_empty())),
            2 if is("info") => self.describe(reply),
            // Only this connection: clients do not see each other.
            _ if is("list") => self.describe(reply),
            3 if is("setname") => {
                self.name = check_name(args.get(2).unwrap_or_default())?.to_vec();
                reply.simple("OK");
            }
            4 if is("setinfo") => {
                let (what, text) = (args.get(2).unwrap_or_default(), args.get(3).unwrap_or_default());
                let names = ["lib-name", "lib-ver"];
                let place = names.iter().position(|name| what.eq_ignore_ascii_case(name.as_bytes()));
                self.library[place.ok_or(Failure::Syntax)?] = check_name(text)?.to_vec();
                reply.simple("OK");
            }
            3.. if is("tracking") => self.track(args, reply)?,
            3 if is("caching") => {
                let yes = switch(args.get(2), "yes", "no")?;
                self.tracking.as_mut().ok_or(Failure::Caching)?.caching(yes)?;
                reply.simple("OK");
            }
            // Clients' reads never evict or touch anything.
            3 if is("no-evict") || is("no-touch") => reply.simple("OK"),
            _ if ["id", "getname", "info", "setname", "setinfo", "no-evict", "no-touch", "tracking", "caching"]
                .into_iter()
                .any(is) =>
            {
                return Err(Failure::Arity("client"));
            }
            _ => return Err(Failure::Subcommand("CLIENT", Quoted::new(word))),
        }
        Ok(())
    }

    fn track(&mut self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        if switch(args.get(2), "on", "off")? {
            let requested = Tracking::parse(args)?;
            if reply.version == Version::Resp2 {
                return Err(Failure::Usage("RESP2 has no invalidations: send HELLO 3 first"));
            }
            match &self.tracking {
                Some(tracking) if tracking.is_like(&requested) => {}
                Some(_) => return Err(Failure::Usage("tracking has other options: send CLIENT TRACKING OFF first")),
                None => self.tracking = Some(requested),
            }
        } else {
            self.tracking = None;
        }
        reply.simple("OK");
        Ok(())
    }

    pub(super) fn config(&self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        let is = |n: usize, known: &str| args.get(n).is_some_and(|word| word.eq_ignore_ascii_case(known.as_bytes()));
        if is(1, "get") {
            let patterns = args.rest(2).filter(|pattern| pattern.len() <= PATTERN_BYTES_MAX);
            let globs: Vec<Glob> = patterns.map(|pattern| Glob::new(&pattern.to_ascii_lowercase())).collect();
            let named = |name: &str| globs.iter().any(|glob| glob.matches(name.as_bytes()));
            let found: Vec<_> = PARAMETERS.into_iter().filter(|(name, _)| named(name)).collect();
            reply.map(found.len());
            for (name, value) in found {
                reply.bulk(name.as_bytes());
                reply.bulk(value.as_bytes());
            }
            return Ok(());
        }
        // Clients turn on notifications before they subscribe. These classes are always on.
        let are_on = args.get(3).is_some_and(|flags| !flags.is_empty() && flags.iter().all(|f| b"KEAg$".contains(f)));
        if args.len() != 4 || !is(1, "set") || !is(2, "notify-keyspace-events") || !are_on {
            return Err(Failure::Usage("the configuration is fixed: only CONFIG GET is served here"));
        }
        reply.simple("OK");
        Ok(())
    }

    fn describe(&self, reply: &mut Reply) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let [library, version] = &self.library;
        reply.verbatim(&format!(
            "id={} name={} db=0 resp={} user=default lib-name={} lib-ver={}\n",
            self.id,
            text(&self.name),
            if reply.version == Version::Resp3 { 3 } else { 2 },
            text(library),
            text(version),
        ));
    }

    pub(super) fn reset(&mut self, reply: &mut Reply) {
        self.name.clear();
        (self.tracking, self.transaction, self.subscriptions) = (None, None, Subscriptions::default());
        reply.version = Version::Resp2;
        reply.simple("RESET");
    }

    pub(super) fn command(&self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        let word = args.get(1).unwrap_or_default();
        let is = |known: &str| word.eq_ignore_ascii_case(known.as_bytes());
        if args.len() == 1 || args.len() == 2 && is("info") {
            reply.array(commands::COMMANDS.len());
            commands::COMMANDS.iter().for_each(|spec| describe_command(spec, reply));
        } else if is("info") {
            let names = args.rest(2);
            reply.array(names.len());
            for name in names {
                match commands::find(name) {
                    Some(spec) => describe_command(spec, reply),
                    None => reply.nil(),
                }
            }
        } else if is("count") && args.len() == 2 {
            reply.integer(commands::COMMANDS.len() as u64);
        } else if is("docs") {
            reply.map(0);
        } else if is("list") && args.len() == 2 {
            reply.array(commands::COMMANDS.len());
            commands::COMMANDS.iter().for_each(|spec| reply.bulk(spec.name.as_bytes()));
        } else {
            return Err(Failure::Subcommand("COMMAND", Quoted::new(word)));
        }
        Ok(())
    }
}

/// Name, arity, flags, first key, last key, step between keys, and ACL categories: none.
fn describe_command(spec: &commands::Spec, reply: &mut Reply) {
    let signed = |number: i64, reply: &mut Reply| match number {
        0.. => reply.integer(number.unsigned_abs()),
        _ => reply.negative(number.unsigned_abs()),
    };
    reply.array(7);
    reply.bulk(spec.name.as_bytes());
    signed(spec.arity, reply);
    reply.set(spec.flags.len());
    spec.flags.iter().for_each(|flag| reply.simple(flag));
    let (first, last) = spec.keys;
    reply.integer(first);
    signed(last, reply);
    reply.integer(u64::from(first > 0));
    reply.set(0);
}
