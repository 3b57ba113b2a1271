//! `SUBSCRIBE` and `PSUBSCRIBE`: keyspace notifications, the only messages that are published here.
//!
//! Invariant: the channels and patterns of a connection are bounded, and so is the work for one change. Source:
//! <https://redis.io/docs/latest/develop/pubsub/keyspace-notifications>.

use std::collections::{BTreeMap, BTreeSet};

use super::failure::Failure;
use super::glob::Glob;
use super::limits::{CHANNELS_MAX, PATTERN_BYTES_MAX, PATTERNS_BYTES_MAX};
use super::notices::Change;
use super::parser::Args;
use super::reply::Reply;

/// The channels and patterns of one connection.
#[derive(Debug, Default)]
pub struct Subscriptions {
    channels: BTreeSet<Vec<u8>>,
    patterns: BTreeMap<Vec<u8>, Glob>,
}

impl Subscriptions {
    /// Is there neither a channel nor a pattern?
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty()
    }

    /// Subscribes to all channels or patterns of a command, or to none.
    pub fn add(&mut self, args: Args<'_>, patterns: bool, reply: &mut Reply) -> Result<(), Failure> {
        if args.rest(1).any(|name| name.len() > PATTERN_BYTES_MAX) {
            return Err(Failure::Limit("a channel or pattern", PATTERN_BYTES_MAX, "bytes"));
        }
        if patterns {
            let new = args.rest(1).filter(|name| !self.patterns.contains_key(*name)).map(<[u8]>::len);
            if new.chain(self.patterns.keys().map(Vec::len)).sum::<usize>() > PATTERNS_BYTES_MAX {
                return Err(Failure::Limit("a connection", PATTERNS_BYTES_MAX, "bytes of patterns"));
            }
        } else if self.channels.len() + args.rest(1).filter(|name| !self.channels.contains(*name)).count()
            > CHANNELS_MAX
        {
            return Err(Failure::Limit("a connection", CHANNELS_MAX, "channels"));
        }
        for name in args.rest(1) {
            if patterns {
                self.patterns.insert(name.to_vec(), Glob::new(name));
            } else {
                self.channels.insert(name.to_vec());
            }
            self.confirm(if patterns { "psubscribe" } else { "subscribe" }, Some(name), reply);
        }
        Ok(())
    }

    /// Unsubscribes from the channels or patterns of a command; from all if it names none.
    pub fn remove(&mut self, args: Args<'_>, patterns: bool, reply: &mut Reply) {
        let word = if patterns { "punsubscribe" } else { "unsubscribe" };
        let names: Vec<Vec<u8>> = match args.len() {
            1 if patterns => self.patterns.keys().cloned().collect(),
            1 => self.channels.iter().cloned().collect(),
            _ => args.rest(1).map(<[u8]>::to_vec).collect(),
        };
        if names.is_empty() {
            self.confirm(word, None, reply);
        }
        for name in names {
            if patterns {
                self.patterns.remove(&name);
            } else {
                self.channels.remove(&name);
            }
            self.confirm(word, Some(&name[..]), reply);
        }
    }

    fn confirm(&self, word: &str, name: Option<&[u8]>, reply: &mut Reply) {
        reply.push(3);
        reply.bulk(word.as_bytes());
        reply.bulk_or_nil(name);
        reply.integer((self.channels.len() + self.patterns.len()) as u64);
    }

    /// Writes the messages of a change.
    pub fn publish(&self, change: &Change, reply: &mut Reply) {
        let event = if change.deleted { "del" } else { "set" }.as_bytes();
        let key = &change.key[..];
        for (prefix, name, message) in [("__keyspace@0__:", key, event), ("__keyevent@0__:", event, key)] {
            let channel = [prefix.as_bytes(), name].concat();
            let mut write = |words: &[&[u8]]| {
                reply.push(words.len());
                words.iter().for_each(|word| reply.bulk(word));
            };
            if self.channels.contains(&channel) {
                write(&[b"message", &channel, message]);
            }
            for (pattern, _) in self.patterns.iter().filter(|(_, glob)| glob.matches(&channel)) {
                write(&[b"pmessage", pattern, &channel, message]);
            }
        }
    }
}
