//! Verified records: the certificates that serve a name, the machines that hold their keys, the machines that may
//! request signatures.
//!
//! Flow: `follow` reads the embedded copy once and then every change. Records that all decisions need are verified at
//! once and kept in memory (`world`). Certificates, names and ciphertexts are verified when they are first requested.
//! `standing` keeps the newest version of every key. `kept` stores what must survive a restart.
//!
//! Readers never wait. All known data is one value that is replaced as a whole, the disk is read outside of any lock,
//! and a name without a record is answered from memory.
//!
//! Invariant: a record is not used if it does not verify, is older than the known one, or was deleted without a
//! tombstone. No older record takes its place: that name fails closed, and the others continue to work. No record at
//! all is used before a signed head covers the copy, or while a signed head contradicts it. Versions can start again
//! only after a restore that the authority signed (`history`).

mod clients;
mod follow;
mod generations;
mod history;
mod kept;
mod notices;
mod scan;
mod signers;
mod standing;
#[cfg(test)]
pub(crate) mod tests;
mod throttles;
mod trust;
mod world;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use arc_swap::ArcSwap;
use aws_lc_rs::digest::{Context, SHA256, digest};
use cinnabar_abe::Policy;
use cinnabar_authority_api::records::{
    Cert, Challenge, CompiledPolicy, Content, KeyKind, KeyServer, PolicyCiphertext, PolicyRef, Secret, Sni, State,
};
use cinnabar_authority_api::{
    CertId, Checked, DataCenterId, Generation, Hostname, MachineId, RecordError, RecordKey, Schema, SchemaVersion,
    SecretName, Verifier, ZoneId,
};
use cinnabar_edge_api::proto::CertificatesChanged;
use cinnabar_edge_api::rejection::{Rejection, RejectionCode};
use cinnabar_kv::local::Local;
use cinnabar_kv::state::{Record, State as StoreState};
use cinnabar_kv_api::ChainHead;
use cinnabar_runtime::{Clock, ClusterId};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;
use x509_parser::prelude::{FromDer, X509Certificate};

pub(crate) use self::kept::forget_signers;
use self::kept::{Kept, KeptFile};
use self::standing::key_hash;
pub use self::trust::{Staleness, Trust};
pub use self::world::{MachineView, PolicyView};
use crate::limits::{
    CERT_SHOWN, CERTS_CACHED_MAX, CERTS_SHOWN_MAX, HOLDERS_CACHED_MAX, NAMES_CACHED_MAX, NOTICES_QUEUED_MAX,
    ZONES_INDEXED_MAX,
};

/// A usable certificate.
#[derive(Debug)]
pub struct CertView {
    /// Its record.
    pub cert: Checked<Cert>,
    /// The compiled policy of its key.
    pub policy: Policy,
    /// Policy for the machines that may request signatures; none allows every machine.
    pub served_by: Option<Policy>,
    /// First and last second in which its leaf certificate is valid, since 1970.
    pub valid_s: (u64, u64),
    /// The key server that has its private key; none if the key is in the record.
    pub key_server: Option<Arc<KeyServerView>>,
}

impl CertView {
    fn is_valid(&self, now_s: u64) -> bool {
        (self.valid_s.0..=self.valid_s.1).contains(&now_s)
    }
}

/// The key server of a usable certificate.
#[derive(Debug)]
pub struct KeyServerView {
    /// Its record.
    pub record: Checked<KeyServer>,
    /// SHA-256 of zone, addresses, CA and client certificate. Certificates with the same one may share connections.
    pub link_id: [u8; 32],
    /// The content of the leaf's `subjectPublicKey`.
    pub public_key: Vec<u8>,
}

/// A machine whose issued attributes satisfy a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The machine.
    pub machine: MachineId,
    /// `host:port` of its signer.
    pub address: String,
}

/// Holders of a key, by data center: live machines that are not revoked and have an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holders {
    /// Machines by data center; no list is empty.
    pub data_centers: BTreeMap<DataCenterId, Vec<Holder>>,
}

/// A shared certificate: a look-up never copies a record.
pub type CertRef = Arc<CertView>;

/// Reason why a record is not used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unusable {
    /// There is no record.
    #[error("nothing is stored under this name")]
    Unknown,
    /// The authority deleted it.
    #[error("it was ended")]
    Ended,
    /// This record or a later one is not validly signed by the authority for this key, or its version or content is
    /// wrong.
    #[error("its record is refused: {0}")]
    Rejected(#[from] RecordError),
    /// It was deleted from the store without a tombstone.
    #[error("its record was deleted without a tombstone")]
    Deleted,
    /// It goes back behind what this machine has seen: a lower head, an older generation, or a record from before a
    /// restore.
    #[error("its record is refused: {0}")]
    Lower(&'static str),
    /// Another record that this one needs is not usable.
    #[error("its {0} is not usable")]
    Missing(&'static str),
    /// No signed head covers this copy of the store yet.
    #[error("no signed head covers this machine's copy of the store yet")]
    NotCovered,
    /// A signed head contradicts this copy.
    #[error("the authority signed another history than this machine's copy of the store has")]
    Forked,
    /// More records were refused than this machine can store.
    #[error("too many refused records to track: somebody is rewriting the store")]
    Overrun,
    /// This machine is revoked and may use no record.
    #[error("this machine is revoked")]
    Revoked,
    /// The copy cannot be read.
    #[error("this machine's copy of the store: {0}")]
    Store(String),
}

impl Unusable {
    /// Label value for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Rejected(error) => error.reason(),
            Self::Deleted => "deleted",
            Self::Lower(_) => "lower",
            _ => "malformed",
        }
    }

    /// Was the record refused? False if it is only missing.
    pub fn is_rejection(&self) -> bool {
        matches!(self, Self::Rejected(_) | Self::Deleted | Self::Lower(_))
    }
}

impl From<Unusable> for Rejection {
    fn from(error: Unusable) -> Self {
        let code = match error {
            Unusable::NotCovered | Unusable::Forked | Unusable::Overrun | Unusable::Store(_) => RejectionCode::Stale,
            Unusable::Revoked => RejectionCode::NotPermitted,
            _ => RejectionCode::UnknownCertificate,
        };
        Self::new(code, error.to_string())
    }
}

/// Returns the store's chain head at a log index, if the log still contains it.
pub type Chain = Box<dyn Fn(u64) -> Option<ChainHead> + Send + Sync>;

/// Parameters of a [`RecordIndex`].
pub struct RecordIndexParams {
    /// Checks every record.
    pub verifier: Verifier,
    /// The embedded copy.
    pub local: Arc<Local>,
    /// The chain heads of the embedded log.
    pub chain: Chain,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The id of this machine.
    pub me: MachineId,
    /// Directory for the data that must survive a restart; without it, nothing is stored.
    pub dir: Option<PathBuf>,
}

/// Records that were verified when they were first requested. Each complete reading of the copy starts with empty
/// caches.
struct Caches {
    certs: Cache<(ZoneId, CertId), CertRef>,
    names: Cache<Hostname, Arc<Checked<Sni>>>,
    /// The indexes of the zones that Keyless clients have used.
    skis: Cache<ZoneId, Arc<clients::ZoneIndex>>,
    /// By policy, with the epoch in which they were computed.
    holders: Cache<PolicyRef, (u64, Arc<Holders>)>,
}

impl Default for Caches {
    fn default() -> Self {
        Self {
            certs: Cache::new(CERTS_CACHED_MAX),
            names: Cache::new(NAMES_CACHED_MAX),
            skis: Cache::new(ZONES_INDEXED_MAX),
            holders: Cache::new(HOLDERS_CACHED_MAX),
        }
    }
}

/// All known data as of one log entry. Cheap to clone: a change copies only the parts that it changes.
#[derive(Clone)]
struct Inner {
    /// The state that was read. While another state replaces it in the copy, readers continue to use this one.
    copy: Arc<StoreState>,
    caches: Arc<Caches>,
    standings: standing::Standings,
    world: world::World,
    throttles: throttles::Throttles,
    /// The highest values seen, in this process and in earlier ones.
    kept: Kept,
    /// The part of `kept` that is on disk.
    on_disk: Arc<Kept>,
    /// The applied index at which `kept` last grew. `kept` is written to disk when the copy has stored this index on
    /// disk.
    kept_at: u64,
    /// A head that has not been compared with the chain yet.
    head_to_check: Option<kept::KeptHead>,
    /// Time at which the newest head arrived.
    head_came: Instant,
    /// Data of the previous copy, after another copy replaced it.
    before: Option<Arc<history::PreviousCopy>>,
    forked: bool,
    /// Log index of the newest entry whose changes were applied.
    followed: u64,
    /// Number that grows with each change of machines, generations or the restriction.
    epoch: u64,
}

struct Shared {
    cluster: ClusterId,
    verifier: ArcSwap<Verifier>,
    local: Arc<Local>,
    chain: Chain,
    clock: Arc<dyn Clock>,
    me: MachineId,
    file: KeptFile,
    inner: ArcSwap<Inner>,
    /// Lock for writing the next value of `inner`.
    changing: Mutex<()>,
    place: Mutex<follow::Position>,
    gate: AtomicU8,
    /// Replaced certificates with the time of their replacement.
    replaced: Cache<(ZoneId, CertId), (Instant, CertRef)>,
    changed: watch::Sender<u64>,
    notices: broadcast::Sender<CertificatesChanged>,
}

/// The verified records of this machine's copy of the store. Clones share everything.
#[derive(Clone, derive_more::Debug)]
#[debug("RecordIndex {{ me: {:?}, .. }}", self.shared.me)]
pub struct RecordIndex {
    shared: Arc<Shared>,
}

impl RecordIndex {
    /// Loads the saved data and reads the copy as it is; [`RecordIndex::run`] continues from there. This call reads and
    /// verifies records: make it where blocking is allowed, and before the copy follows an upstream.
    ///
    /// # Errors
    /// An I/O error if the saved data cannot be read.
    pub fn open(params: RecordIndexParams) -> std::io::Result<Self> {
        let RecordIndexParams { verifier, local, chain, clock, me, dir } = params;
        let file = KeptFile { dir };
        let kept = file.load()?;
        let cluster = verifier.cluster().clone();
        let verifier = ArcSwap::from_pointee(file.load_signers(&verifier)?);
        let mut standings = standing::Standings::default();
        standings.restore(&kept.refused);
        let mut world = world::World::default();
        if file.is_revoked()? {
            world.revoke(me.clone());
        }
        world.is_restriction_unknown = standings.refused(&key_hash(&RecordKey::Restriction.to_bytes())).is_some();
        let inner = Inner {
            copy: local.state(),
            caches: Arc::default(),
            standings,
            world,
            throttles: throttles::Throttles::default(),
            head_to_check: kept.head,
            head_came: clock.now(),
            before: None,
            kept: Kept { refused: Vec::new(), ..kept },
            on_disk: Arc::new(kept),
            kept_at: 0,
            forked: false,
            followed: 0,
            epoch: 0,
        };
        let record_index = Self {
            shared: Arc::new(Shared {
                cluster,
                verifier,
                local,
                chain,
                clock,
                me,
                file,
                inner: ArcSwap::from_pointee(inner),
                changing: Mutex::default(),
                place: Mutex::default(),
                gate: AtomicU8::new(trust::SHUT),
                replaced: Cache::new(CERTS_SHOWN_MAX),
                changed: watch::Sender::new(0),
                notices: broadcast::Sender::new(NOTICES_QUEUED_MAX),
            }),
        };
        record_index.catch_up();
        Ok(record_index)
    }

    /// Have all entries been applied that the copy knows to be committed?
    pub fn is_caught_up(&self) -> bool {
        self.shared.inner.load().followed >= self.shared.local.committed()
    }

    /// May this machine use records?
    fn check(&self) -> Result<(), Unusable> {
        self.shared.local.check_serving().map_err(|error| Unusable::Store(error.to_string()))?;
        match self.shared.gate.load(Ordering::Acquire) {
            trust::OPEN => Ok(()),
            trust::FORKED => Err(Unusable::Forked),
            trust::OVERRUN => Err(Unusable::Overrun),
            trust::REVOKED => Err(Unusable::Revoked),
            _ => Err(Unusable::NotCovered),
        }
    }

    /// Changes the known data. Readers see the whole change at once.
    fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let _changing = self.shared.changing.lock();
        self.replace(change)
    }

    fn replace<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let before = self.shared.inner.load();
        let mut next = Inner::clone(&before);
        let result = change(&mut next);
        if next.kept.head != before.kept.head {
            next.head_came = self.shared.clock.now();
        }
        self.shared.inner.store(Arc::new(next));
        result
    }

    /// Is a version that was read still the newest? Code that adds to a cache calls this afterwards. A change is first
    /// published, and then the old record is removed from the caches, so that one of the two always notices the other.
    fn is_current(&self, key: &RecordKey, version: u64) -> bool {
        let hash = key_hash(&key.to_bytes());
        let inner = self.shared.inner.load();
        inner.standings.refused(&hash).is_none() && inner.standings.get(&hash).version <= version
    }

    /// Reads and verifies a record that is not kept in memory.
    fn read<T: Content>(&self, inner: &Inner, key: &RecordKey) -> Result<Checked<T>, Unusable> {
        let raw = key.to_bytes();
        let hash = key_hash(&raw);
        if let Some(why) = inner.standings.refused(&hash) {
            return Err(why.clone());
        }
        let known = inner.standings.get(&hash);
        // A name that a visitor invented needs no read, unless the record index has not applied the newest entry yet.
        if known.version == 0 && inner.followed >= inner.copy.applied_index() {
            return Err(Unusable::Unknown);
        }
        let record = inner.record(&raw)?;
        // `follow` will check this record in a moment, with everything known about the key. A rejection here would lose
        // some of that knowledge.
        let is_ahead =
            record.as_ref().map_or_else(|| inner.copy.applied_index(), |found| found.mod_index) > inner.followed;
        let found = match record {
            Some(record) => self.read_over::<T>(inner, &raw, &record, known),
            None if known.version == 0 => return Err(Unusable::Unknown),
            None => Err(Unusable::Deleted),
        };
        let found = found.map_err(|why| if is_ahead { Unusable::Missing("newest record") } else { why })?;
        found.live().ok_or(Unusable::Ended)
    }

    /// Calls `look` for a key, and stores the rejection if the record is refused. This never waits: if another change
    /// is in progress, the next request for the record stores it.
    fn look_up<T>(
        &self,
        inner: &Inner,
        key: &RecordKey,
        look: impl FnOnce() -> Result<T, Unusable>,
    ) -> Result<T, Unusable> {
        let found = look();
        if let Err(why) = &found
            && why.is_rejection()
            && let Some(_changing) = self.shared.changing.try_lock()
        {
            self.replace(|next| next.refuse_late(key, why, inner));
        }
        found
    }

    /// The current record of a kind that is not cached.
    fn uncached<T: Content>(&self, key: &RecordKey) -> Result<Checked<T>, Unusable> {
        self.check()?;
        let inner = self.shared.inner.load();
        self.look_up(&inner, key, || self.read::<T>(&inner, key))
    }

    /// The certificate with this id.
    ///
    /// # Errors
    /// [`Unusable`].
    pub fn cert(&self, zone: &ZoneId, id: &CertId) -> Result<CertRef, Unusable> {
        self.check()?;
        self.cert_in(&self.shared.inner.load(), zone, id)
    }

    fn cert_in(&self, inner: &Inner, zone: &ZoneId, id: &CertId) -> Result<CertRef, Unusable> {
        let name = (zone.clone(), id.clone());
        if let Some(found) = inner.caches.certs.get(&name) {
            return Ok(found);
        }
        let key = RecordKey::Cert(zone.clone(), id.clone());
        let view = self.look_up(inner, &key, || cert_view(inner, self.read::<Cert>(inner, &key)?))?;
        let view = Arc::new(self.with_key_server(inner, view)?);
        inner.caches.certs.insert(name.clone(), view.clone());
        let policy = self.policy(&view.cert.policy);
        let has_policy = policy.is_some_and(|policy| policy.record.state != State::Destroyed);
        if !has_policy || !self.is_current_cert(&view) {
            inner.caches.certs.remove(&name);
        }
        Ok(view)
    }

    /// Adds its key server to a certificate, if it has one.
    ///
    /// Invariant: a certificate is not used while the record of its key server is refused.
    fn with_key_server(&self, inner: &Inner, view: CertView) -> Result<CertView, Unusable> {
        let key = RecordKey::KeyServer(view.cert.zone.clone(), view.cert.id.clone());
        let record = match self.look_up(inner, &key, || self.read::<KeyServer>(inner, &key)) {
            Ok(record) => record,
            Err(Unusable::Unknown | Unusable::Ended) => return Ok(view),
            Err(error @ Unusable::Store(_)) => return Err(error),
            Err(_) => return Err(Unusable::Missing("key server's record")),
        };
        let (_, leaf) = X509Certificate::from_der(&view.cert.chain[0]).map_err(|_| Unusable::Missing("chain"))?;
        let public_key = leaf.public_key().subject_public_key.data.to_vec();
        let key_server = KeyServerView { link_id: link_id(&record), record, public_key };
        Ok(CertView { key_server: Some(key_server.into()), ..view })
    }

    /// As [`RecordIndex::is_current`], for a certificate and its key server.
    fn is_current_cert(&self, view: &CertView) -> bool {
        let server = view.key_server.as_ref().map(|server| &server.record);
        self.is_current(view.cert.key(), view.cert.version())
            && server.is_none_or(|record| self.is_current(record.key(), record.version()))
    }

    /// The certificate for a handshake in which the client has already received this public key. If the certificate was
    /// replaced since then, the replaced one is returned, so that the handshake succeeds. A deleted certificate is not
    /// returned.
    ///
    /// # Errors
    /// [`Unusable`].
    pub fn cert_shown(&self, zone: &ZoneId, id: &CertId, spki_sha256: &[u8; 32]) -> Result<CertRef, Unusable> {
        let current = self.cert(zone, id)?;
        let is_shown = |view: &CertRef| view.cert.spki_sha256 == *spki_sha256;
        if is_shown(&current) {
            return Ok(current);
        }
        let oldest = self.shared.clock.now().checked_sub(CERT_SHOWN);
        let replaced = self.shared.replaced.get(&(zone.clone(), id.clone()));
        let replaced = replaced.filter(|(at, view)| Some(*at) > oldest && is_shown(view)).map(|(_, view)| view);
        let shown = replaced.or_else(|| self.cert_before(zone, id, spki_sha256));
        Ok(shown.unwrap_or(current))
    }

    /// Keeps a certificate that is being replaced, for [`RecordIndex::cert_shown`].
    fn keep_shown(&self, view: &CertRef) {
        let name = (view.cert.zone.clone(), view.cert.id.clone());
        self.shared.replaced.insert(name, (self.shared.clock.now(), view.clone()));
    }

    fn name_in(&self, inner: &Inner, hostname: &Hostname) -> Result<Arc<Checked<Sni>>, Unusable> {
        if let Some(found) = inner.caches.names.get(hostname) {
            return Ok(found);
        }
        let key = RecordKey::Sni(hostname.clone());
        let found = self.look_up(inner, &key, || Ok(Arc::new(self.read::<Sni>(inner, &key)?)))?;
        inner.caches.names.insert(hostname.clone(), found.clone());
        if !self.is_current(&key, found.version()) {
            inner.caches.names.remove(hostname);
        }
        Ok(found)
    }

    /// Removes a name from the cache; false if it was not there.
    fn forget_name(&self, hostname: &Hostname) -> bool {
        self.shared.inner.load().caches.names.remove(hostname).is_some()
    }

    /// The certificates that serve a name now, with the name under which they were found: the name itself, or its
    /// wildcard (`*.` in place of its first label) if the name has no valid certificate. Never empty: returns the
    /// latest valid upload for each kind of key. If no certificate of any kind is valid, returns the latest upload for
    /// each kind all the same.
    ///
    /// # Errors
    /// [`Unusable`]. If the record of the name itself is refused, the wildcard is not used instead.
    pub fn serving(&self, hostname: &Hostname) -> Result<Vec<(Hostname, CertRef)>, Unusable> {
        self.check()?;
        let mut found = self.serving_in(&self.shared.inner.load(), hostname);
        if found.is_err() {
            // The cached name may be older than a change that its certificates already include.
            let names = [Some(hostname.clone()), wildcard(hostname)];
            if names.iter().flatten().filter(|name| self.forget_name(name)).count() > 0 {
                found = self.serving_in(&self.shared.inner.load(), hostname);
            }
        }
        let found = found?;
        Ok(self.serving_before(hostname, &found).unwrap_or(found))
    }

    fn serving_in(&self, inner: &Inner, hostname: &Hostname) -> Result<Vec<(Hostname, CertRef)>, Unusable> {
        let now_s = self.shared.clock.unix_ms() / 1000;
        let is_valid = |found: &Vec<(Hostname, CertRef)>| found.iter().any(|(_, view)| view.is_valid(now_s));
        let own = match self.name_in(inner, hostname) {
            Ok(sni) => Ok(self.listed_in(inner, &sni, now_s)?),
            Err(error @ (Unusable::Unknown | Unusable::Ended)) => Err(error),
            Err(error) => return Err(error),
        };
        let wildcard = wildcard(hostname).filter(|_| !own.as_ref().is_ok_and(is_valid));
        let Some(wildcard) = wildcard else { return own };
        let shared = self.name_in(inner, &wildcard).and_then(|sni| self.listed_in(inner, &sni, now_s));
        if own.is_err() || shared.as_ref().is_ok_and(is_valid) { shared } else { own }
    }

    /// The certificates that a name's own record lists.
    fn listed_in(&self, inner: &Inner, sni: &Sni, now_s: u64) -> Result<Vec<(Hostname, CertRef)>, Unusable> {
        let (mut valid, mut others): (Vec<CertRef>, Vec<CertRef>) = (Vec::new(), Vec::new());
        let has = |found: &[CertRef], kind: KeyKind| found.iter().any(|view| view.cert.key_type.kind() == kind);
        let mut problem = Unusable::Unknown;
        for named in &sni.certs {
            if has(&valid, named.kind) {
                continue;
            }
            match self.cert_in(inner, &named.zone, &named.id) {
                Ok(view) if view.cert.hostnames.contains(&sni.hostname) => {
                    let found = if view.is_valid(now_s) { &mut valid } else { &mut others };
                    if !has(found, view.cert.key_type.kind()) {
                        found.push(view);
                    }
                }
                Ok(_) => problem = Unusable::Missing("certificate, which has other names,"),
                Err(error) => problem = error,
            }
        }
        let usable = if valid.is_empty() { others } else { valid };
        if usable.is_empty() {
            Err(problem)
        } else {
            Ok(usable.into_iter().map(|view| (sni.hostname.clone(), view)).collect())
        }
    }

    /// The first `count` names after `after` that have a record, which is not verified here. Blocks.
    ///
    /// # Errors
    /// [`Unusable`] if the copy cannot be used.
    pub fn names(&self, after: &str, count: usize) -> Result<Vec<Hostname>, Unusable> {
        self.check()?;
        let copy = self.shared.inner.load().copy.clone();
        scan::names(&copy, &*self.shared.clock, after, count).map_err(|error| Unusable::Store(error.to_string()))
    }

    /// SHA-256 of the key authorization for a name, while the name has a usable challenge.
    ///
    /// Invariant: a challenge depends on no certificate, policy or key, so every machine has it. It is found only by
    /// its exact name, and only until it expires.
    pub fn challenge(&self, hostname: &Hostname) -> Option<[u8; 32]> {
        let found = self.uncached::<Challenge>(&RecordKey::Challenge(hostname.clone())).ok()?;
        (self.shared.clock.unix_ms() < found.until_ms).then_some(found.digest)
    }

    /// A secret that is not the key of a certificate.
    ///
    /// # Errors
    /// [`Unusable`].
    pub fn secret(&self, zone: &ZoneId, name: &SecretName) -> Result<Checked<Secret>, Unusable> {
        self.uncached(&RecordKey::Secret(zone.clone(), name.clone()))
    }

    /// The private half of a policy key, encrypted under one generation.
    ///
    /// # Errors
    /// [`Unusable`].
    pub fn ciphertext(
        &self,
        policy: &PolicyRef,
        generation: Generation,
    ) -> Result<Checked<PolicyCiphertext>, Unusable> {
        self.uncached(&RecordKey::PolicyCiphertext(policy.id.0, policy.version, generation))
    }

    /// One version of a policy's key.
    pub fn policy(&self, policy: &PolicyRef) -> Option<Arc<PolicyView>> {
        self.shared.inner.load().world.policies.get(policy).cloned()
    }

    /// Every version of every policy key that can still decrypt.
    pub fn policies(&self) -> Vec<Arc<PolicyView>> {
        let inner = self.shared.inner.load();
        inner.world.policies.values().filter(|view| view.record.state.decrypts()).cloned().collect()
    }

    /// The newest attribute schema.
    pub fn schema(&self) -> Option<(SchemaVersion, Arc<Schema>)> {
        let inner = self.shared.inner.load();
        inner.world.schemas.last_key_value().map(|(version, schema)| (*version, schema.clone()))
    }

    /// A machine; none if it is revoked or deleted, or if its record is not usable.
    pub fn machine(&self, id: &MachineId) -> Option<Arc<MachineView>> {
        self.shared.inner.load().world.machine(id).cloned()
    }

    /// Was a machine revoked?
    pub fn is_revoked(&self, id: &MachineId) -> bool {
        self.shared.inner.load().world.revoked.contains(id)
    }

    /// Does a restriction forbid this machine the use of keys? An unknown one does.
    pub fn is_restricted(&self) -> bool {
        let inner = self.shared.inner.load();
        inner.world.is_restriction_unknown || inner.world.restriction_of(&self.shared.me).is_some()
    }

    /// May a machine request signatures, as far as the restriction is concerned?
    pub fn may_serve(&self, id: &MachineId) -> bool {
        self.shared.inner.load().world.restriction_of(id).is_none_or(|place| !place.no_serving)
    }

    /// Signatures per second that an operator allows for a zone on this machine; none if the zone is not throttled.
    pub fn throttle(&self, zone: &ZoneId) -> Option<u32> {
        self.shared.inner.load().throttles.get(zone)
    }

    /// Problems for an operator to check, and the throttled zones.
    pub fn alarms(&self, limits: &Staleness) -> Vec<String> {
        let mut alarms = self.trust().alarms(limits);
        let inner = self.shared.inner.load();
        alarms.extend(inner.generation_alarms());
        alarms.extend(inner.throttles.alarms());
        alarms
    }

    /// Holders of a certificate's key, including this machine.
    pub fn holders(&self, cert: &CertView) -> Arc<Holders> {
        let inner = self.shared.inner.load();
        let policy = cert.cert.policy;
        if let Some((_, found)) = inner.caches.holders.get(&policy).filter(|(epoch, _)| *epoch == inner.epoch) {
            return found;
        }
        let generation = inner.world.policies.get(&policy).map(|key| key.record.generation);
        let Some(generation) = generation.or_else(|| inner.world.active()) else { return Arc::default() };
        let found = Arc::new(inner.world.holders(Some((&cert.policy, generation))));
        inner.caches.holders.insert(policy, (inner.epoch, found.clone()));
        found
    }

    /// Number of machines with a usable record.
    pub fn machines(&self) -> usize {
        self.shared.inner.load().world.machines.len()
    }

    /// Every live machine with an address, for probes; includes this machine.
    pub fn all_peers(&self) -> Arc<Holders> {
        Arc::new(self.shared.inner.load().world.holders(None))
    }

    /// The id of this machine.
    pub fn me(&self) -> &MachineId {
        &self.shared.me
    }

    /// The data center of this machine, from its record.
    pub fn data_center(&self) -> Option<DataCenterId> {
        let inner = self.shared.inner.load();
        inner.world.machines.get(&self.shared.me).map(|view| view.machine.data_center.clone())
    }

    /// The country of this machine, from its newest issued attributes.
    pub fn country(&self) -> Option<String> {
        let inner = self.shared.inner.load();
        let newest = inner.world.machines.get(&self.shared.me)?.machine.issued.last()?;
        newest.attributes.iter().find(|(label, _)| label == "country").map(|(_, country)| country.clone())
    }

    /// The cluster.
    pub fn cluster(&self) -> &ClusterId {
        &self.shared.cluster
    }

    /// The embedded copy.
    pub fn local(&self) -> &Arc<Local> {
        &self.shared.local
    }

    /// Number of keys whose records are refused now.
    pub fn refused(&self) -> usize {
        self.shared.inner.load().standings.refused_len()
    }

    /// Counts changes of the records that decide which keys this machine can open: generations, schemas, policies,
    /// ciphertexts, the restriction, and its own record.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// Every machine whose record names this data center, and whether it is revoked. Drained machines are included:
    /// they may still have visitors.
    pub fn machines_in(&self, data_center: &DataCenterId) -> Vec<(MachineId, bool)> {
        let inner = self.shared.inner.load();
        let there = inner.world.machines.iter().filter(|(_, view)| view.machine.data_center == *data_center);
        there.map(|(id, _)| (id.clone(), inner.world.revoked.contains(id))).collect()
    }
}

impl Inner {
    /// The current record in the state that was read.
    fn record(&self, key: &[u8]) -> Result<Option<Record>, Unusable> {
        Ok(self.copy.get(key).map_err(|error| Unusable::Store(error.to_string()))?.record)
    }
}

/// The wildcard of a name, with `*` in place of its first label; none if the name is a wildcard itself.
fn wildcard(hostname: &Hostname) -> Option<Hostname> {
    let (_, rest) = hostname.as_str().split_once('.').filter(|(first, _)| *first != "*")?;
    format!("*.{rest}").parse().ok()
}

/// Checks a certificate's record against its policy and its certificate chain.
fn cert_view(inner: &Inner, cert: Checked<Cert>) -> Result<CertView, Unusable> {
    let content = |problem: String| Unusable::Rejected(RecordError::Content(problem));
    let policy = inner.world.policies.get(&cert.policy).ok_or(Unusable::Missing("policy's record"))?;
    let (rest, leaf) =
        X509Certificate::from_der(&cert.chain[0]).map_err(|_| content("chain: no certificate".into()))?;
    if !rest.is_empty() || digest(&SHA256, leaf.public_key().raw).as_ref() != cert.spki_sha256 {
        return Err(content("spki_sha256: the leaf has another key".to_owned()));
    }
    let served_by = cert.served_by.as_ref().map(CompiledPolicy::policy).transpose();
    let served_by = served_by.map_err(|error| content(format!("served_by: {error}")))?;
    let validity = leaf.validity();
    let valid_s = [validity.not_before, validity.not_after].map(|time| u64::try_from(time.timestamp()).unwrap_or(0));
    Ok(CertView { policy: policy.policy.clone(), served_by, valid_s: valid_s.into(), cert, key_server: None })
}

fn link_id(record: &KeyServer) -> [u8; 32] {
    let lists: [Vec<&[u8]>; 4] = [
        vec![record.zone.as_str().as_bytes()],
        record.addresses.iter().map(String::as_bytes).collect(),
        record.ca.iter().map(|der| &der[..]).collect(),
        record.client_chain.iter().map(|der| &der[..]).collect(),
    ];
    let mut hash = Context::new(&SHA256);
    for list in lists {
        hash.update(&list.len().to_be_bytes());
        for item in list {
            hash.update(&item.len().to_be_bytes());
            hash.update(item);
        }
    }
    hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}
