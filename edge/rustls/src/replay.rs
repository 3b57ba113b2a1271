//! Lets a handshake wait for its signature without a thread, although rustls signs synchronously.
//!
//! Flow: a connection processes the ClientHello while a [`Tape`] records its random bytes and its key exchange.
//! [`sign`] notes the message and fails, and the connection is dropped. When the signature has arrived, a second
//! connection processes the same bytes and takes the same values from the tape. So it has the same message to sign.
//!
//! Invariant: a tape is replayed at most once, and only if the first connection has sent nothing that depends on it. So
//! no random value is used for two handshakes. The signature is used only for the recorded message. A tape belongs to
//! its thread only during a synchronous call. Secrets on a tape are wiped when it is dropped. Source: docs/adr/0019.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::LazyLock;

use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::crypto::{
    ActiveKeyExchange, CompletedKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret,
    SupportedKxGroup,
};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, ProtocolVersion, SignatureScheme};

/// A message that a handshake needs to have signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// Position of the certificate among those of its site.
    pub certificate: usize,
    /// The negotiated scheme.
    pub scheme: SignatureScheme,
    /// The unhashed message.
    pub message: Vec<u8>,
}

/// Everything that is random in the server's first flight.
#[derive(Default)]
pub struct Tape {
    /// Server randoms. They are public.
    random: VecDeque<u8>,
    /// The key exchange of TLS 1.3, which ends within the flight.
    completed: Option<CompletedKeyExchange>,
    /// The key exchange of TLS 1.2, which waits for the client's share.
    started: Option<Box<dyn ActiveKeyExchange>>,
    wanted: Option<Wanted>,
    /// Set during the replay.
    signature: Option<Vec<u8>>,
    is_replay: bool,
    /// A group that this handshake must not choose.
    avoided: Option<NamedGroup>,
}

thread_local! {
    static CURRENT: RefCell<Option<Tape>> = const { RefCell::new(None) };
}

/// Takes the tape from the thread, also during a panic.
struct Loaded<'a>(&'a mut Tape);

impl Drop for Loaded<'_> {
    fn drop(&mut self) {
        *self.0 = CURRENT.take().unwrap_or_default();
    }
}

impl Tape {
    /// Runs a step of the first connection.
    pub fn record<T>(&mut self, step: impl FnOnce() -> T) -> T {
        CURRENT.set(Some(std::mem::take(self)));
        let _loaded = Loaded(self);
        step()
    }

    /// The message that stopped the first connection.
    pub const fn wanted(&self) -> Option<&Wanted> {
        self.wanted.as_ref()
    }

    /// An empty tape, with which a handshake chooses another group than this one did in TLS 1.2.
    pub fn with_another_group(&self) -> Self {
        Self { avoided: self.started.as_ref().map(|started| started.group()), ..Self::default() }
    }

    /// Runs all recorded steps with the second connection.
    pub fn replay<T>(self, signature: Vec<u8>, steps: impl FnOnce() -> T) -> T {
        Self { signature: Some(signature), is_replay: true, ..self }.record(steps)
    }
}

/// Uses this thread's tape if it is recording.
fn recording<T>(change: impl FnOnce(&mut Tape) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|tape| tape.as_mut().filter(|tape| !tape.is_replay).map(change))
}

/// Takes a value from this thread's tape if it is replayed.
fn replayed<T>(take: impl FnOnce(&mut Tape) -> Option<T>) -> Option<T> {
    CURRENT.with_borrow_mut(|tape| tape.as_mut().filter(|tape| tape.is_replay).and_then(take))
}

/// Returns the signature during a replay; otherwise notes the message and fails.
///
/// # Errors
/// Always outside a replay, and if the replay has another message than the recording.
pub fn sign(wanted: Wanted) -> Result<Vec<u8>, Error> {
    if let Some(signature) = replayed(|tape| tape.signature.take().filter(|_| tape.wanted.as_ref() == Some(&wanted))) {
        return Ok(signature);
    }
    recording(|tape| tape.wanted = Some(wanted));
    Err(Error::General("no signature for this message".to_owned()))
}

/// The cryptography of aws-lc, with randomness and key exchanges that use the tape. The groups of TLS 1.2 must be among
/// those that [`cinnabar_edge_api::handshake::check`] knows.
pub fn provider() -> CryptoProvider {
    static GROUPS: [Group; 5] = [
        Group(kx_group::X25519MLKEM768),
        Group(kx_group::SECP256R1MLKEM768),
        Group(kx_group::X25519),
        Group(kx_group::SECP256R1),
        Group(kx_group::SECP384R1),
    ];
    static RANDOM: LazyLock<Random> = LazyLock::new(|| Random(default_provider().secure_random));
    let kx_groups = GROUPS.iter().map(|group| group as &dyn SupportedKxGroup).collect();
    CryptoProvider { kx_groups, secure_random: &*RANDOM, ..default_provider() }
}

#[derive(Debug)]
struct Random(&'static dyn SecureRandom);

impl SecureRandom for Random {
    fn fill(&self, out: &mut [u8]) -> Result<(), GetRandomFailed> {
        let recorded = replayed(|tape| {
            let bytes = (tape.random.len() >= out.len()).then(|| tape.random.drain(..out.len()))?;
            out.iter_mut().zip(bytes).for_each(|(place, byte)| *place = byte);
            Some(())
        });
        if recorded.is_none() {
            self.0.fill(out)?;
            recording(|tape| tape.random.extend(&*out));
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Group(&'static dyn SupportedKxGroup);

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        if let Some(started) = replayed(|tape| tape.started.take()) {
            return Ok(started);
        }
        let started = self.0.start()?;
        let public = PublicShare(started.group(), started.pub_key().to_vec());
        // Only the second connection can complete it: the first one ends at the signature.
        recording(|tape| tape.started = Some(started));
        Ok(Box::new(public))
    }

    fn start_and_complete(&self, peer: &[u8]) -> Result<CompletedKeyExchange, Error> {
        if let Some(completed) = replayed(|tape| tape.completed.take()) {
            return Ok(completed);
        }
        let completed = self.0.start_and_complete(peer)?;
        recording(|tape| {
            let (pub_key, secret) = (completed.pub_key.clone(), completed.secret.secret_bytes().into());
            tape.completed = Some(CompletedKeyExchange { group: completed.group, pub_key, secret });
        });
        Ok(completed)
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        self.0.name()
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        let avoided = CURRENT.with_borrow(|tape| tape.as_ref().and_then(|tape| tape.avoided));
        self.0.usable_for_version(version) && avoided != Some(self.0.name())
    }
}

/// The public half of a key exchange that is on the tape.
struct PublicShare(NamedGroup, Vec<u8>);

impl ActiveKeyExchange for PublicShare {
    fn complete(self: Box<Self>, _: &[u8]) -> Result<SharedSecret, Error> {
        Err(Error::General("the key exchange is on the tape".to_owned()))
    }

    fn pub_key(&self) -> &[u8] {
        &self.1
    }

    fn group(&self) -> NamedGroup {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The random values of a flight, and the result of its signature over them.
    fn flight(extra: &[u8]) -> (Vec<u8>, Result<Vec<u8>, Error>) {
        let provider = provider();
        let mut message = vec![0; 32];
        provider.secure_random.fill(&mut message).unwrap();
        let group = provider.kx_groups.iter().find(|group| group.name() == NamedGroup::X25519).unwrap();
        message.extend(group.start().unwrap().pub_key());
        message.extend(group.start_and_complete(&[9; 32]).unwrap().secret.secret_bytes());
        message.extend(extra);
        (message.clone(), sign(Wanted { certificate: 0, scheme: SignatureScheme::ED25519, message }))
    }

    #[test]
    fn a_replay_repeats_its_own_tape_and_nothing_else_does() {
        let (mut one, mut other) = (Tape::default(), Tape::default());
        let (recorded, signature) = one.record(|| flight(b""));
        assert!(signature.is_err());
        assert_eq!(one.wanted().unwrap().message, recorded);
        let differs = |values: Vec<u8>| values.chunks(32).zip(recorded.chunks(32)).all(|(new, old)| new != old);
        assert!(differs(other.record(|| flight(b"")).0), "another handshake on the same thread");
        assert_eq!(one.replay(vec![1], || flight(b"")), (recorded.clone(), Ok(vec![1])));
        assert!(differs(flight(b"").0), "after the replay");
    }

    #[test]
    fn a_signature_is_not_used_for_another_message() {
        let mut tape = Tape::default();
        assert!(tape.record(|| flight(b"first")).1.is_err());
        assert!(tape.replay(vec![1], || flight(b"second")).1.is_err());
    }
}
