//! Key storage of the issuer's secrets. Each is sealed in its own file, and is open for a limited time only.
//!
//! Flow: [`KeyStorage::init`] makes a system's secrets once; the issuer opens the cluster's CA ([`KeyStorage::ca`]); an
//! operator unseals the system secret keys for a limited time ([`KeyStorage::unseal_of`]), the issuer uses them in
//! [`KeyStorage::with_system_key`], and they are removed from memory automatically. A rotation adds a generation
//! ([`KeyStorage::add_generation`]) and destroys an old one.
//! Invariant: a system secret key is in memory only until its deadline, also if nobody uses it, and so are the keys
//! that Argon2 made from its passphrases.
//!
//! Layout: `docs/formats.md#key-storage`.

mod ca;
mod window;

use std::num::NonZeroU32;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::seal::{FileKey, OperatorPublicKey, PassphraseKey, Recipient, RecipientInfo, SealedFile, seal};
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_abe::{Policy, PublicKey, SecretBytes, SystemSecretKey, setup};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::Mode;
use cinnabar_key_storage::calls::State;
use cinnabar_key_storage::directories;
use cinnabar_key_storage::directory::files::{self, Directory, Public};
use cinnabar_key_storage::directory::{KeyDirectory, UNSEAL_MAX};
pub use cinnabar_key_storage::directory::{KeyStorageError, Opener, Secret};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::random::generator;
use cinnabar_runtime::{Clock, ClusterId, Rng};
use parking_lot::Mutex;

use self::window::{OpenKey, Window};
use crate::digest::sha256;

/// Source of a new system's CA.
#[derive(Debug, Clone, Copy)]
pub enum CaSource<'a> {
    /// A new CA with this validity.
    New(Validity),
    /// The CA that the cluster has already. The operator must delete its unsealed key.
    Existing(&'a CertificateAuthority),
}

/// Parameters of a new system, for [`KeyStorage::init`].
#[derive(Debug, Clone, Copy)]
pub struct NewSystem<'a> {
    /// The cluster's name; it cannot be changed later.
    pub cluster: &'a ClusterId,
    /// Mode of the system; it cannot be changed later.
    pub mode: Mode,
    /// Source of the cluster's CA.
    pub ca_source: CaSource<'a>,
    /// Recipients of the CA's key.
    pub ca: &'a [Recipient<'a>],
    /// Recipients of the record-signing key.
    pub records: &'a [Recipient<'a>],
    /// Recipients of the system secret key of generation 1.
    pub system: &'a [Recipient<'a>],
}

/// Result of [`KeyStorage::init`], with its keys open, so that the first records can be signed without another
/// passphrase.
#[derive(derive_more::Debug)]
#[debug("NewKeyStorage {{ key_storage: {key_storage:?}, .. }}")]
pub struct NewKeyStorage {
    /// The issuer's directory.
    pub key_storage: KeyStorage,
    /// The cluster's CA.
    pub ca: CertificateAuthority,
    /// The record-signing key.
    pub records: RecordSigningKey,
    /// The system public key of generation 1.
    pub system_public: PublicKey,
}

/// The issuer's [`KeyDirectory`], with the secrets that are open.
#[derive(derive_more::Debug)]
#[debug("KeyStorage {{ cluster: {:?}, .. }}", directory.cluster())]
pub struct KeyStorage {
    directory: Arc<KeyDirectory>,
    /// Key of the CA key's file, which seals the next one; none before the file was opened.
    ca_file: Mutex<Option<FileKey>>,
    window: Arc<Window>,
}

impl KeyStorage {
    /// Makes a new system: CA, record-signing key, system key pair of generation 1; seals each and writes either all
    /// files into `directory/issuer` and `directory/serve`, or none. `directory` may exist if it is empty.
    ///
    /// # Errors
    /// [`KeyStorageError::AlreadyThere`], [`KeyStorageError::File`], [`KeyStorageError::Crypto`],
    /// [`KeyStorageError::Pki`], [`KeyStorageError::Rng`]; nothing is left behind.
    pub fn init(
        directory: &Path,
        system: &NewSystem<'_>,
        rng: &dyn Rng,
        clock: Arc<dyn Clock>,
    ) -> Result<NewKeyStorage, KeyStorageError> {
        // Checked before the work, and again by the last step.
        files::refuse_if_there(directory)?;
        let random = &mut generator(rng)?;
        let ca = match system.ca_source {
            CaSource::New(validity) => CertificateAuthority::create(system.cluster, validity, rng)?,
            CaSource::Existing(ca) if ca.cluster() == system.cluster => {
                CertificateAuthority::from_pem(ca.certificate_pem(), &ca.key_pem())?
            }
            CaSource::Existing(ca) => return Err(KeyStorageError::OtherCluster(ca.cluster().clone())),
        };
        let records = RecordSigningKey::generate(random);
        let (system_public, system_secret) = setup(random)?;
        let public = Public::sign(system.cluster, system.mode, &records, None)?;
        let first = Generation::FIRST;

        let mut close = |secret: Secret, bytes: &SecretBytes, recipients: &[Recipient<'_>]| {
            let cluster = system.cluster.as_str().as_bytes();
            let sealed = seal(random, &secret.to_string(), cluster, bytes, recipients)?;
            Ok::<_, KeyStorageError>((secret, sealed))
        };
        let ca_key = SecretBytes::new(ca.key_pem().as_bytes().to_vec());
        let sealed = [
            close(Secret::Ca, &ca_key, system.ca)?,
            close(Secret::Records, &records.to_bytes(), system.records)?,
            close(Secret::System(first), &system_secret.to_bytes(), system.system)?,
        ];
        drop((ca_key, system_secret));
        let signed_key = files::sign_system_public(system.cluster, first, &system_public, &records)?;
        Directory::create(directory, &public, ca.certificate_pem(), &signed_key, &sealed)?;
        let key_storage = Self::open(&directories::issuer(directory), clock)?;
        Ok(NewKeyStorage { key_storage, ca, records, system_public })
    }

    /// Reads the public files of a directory. Every secret stays sealed, and the public files are not trusted yet.
    ///
    /// # Errors
    /// [`KeyStorageError::File`], [`KeyStorageError::Damaged`].
    pub fn open(directory: &Path, clock: Arc<dyn Clock>) -> Result<Self, KeyStorageError> {
        Ok(Self::over(Arc::new(KeyDirectory::open(directory)?), clock))
    }

    /// Key storage of the secrets in a directory, all of them sealed.
    pub fn over(directory: Arc<KeyDirectory>, clock: Arc<dyn Clock>) -> Self {
        Self { directory, ca_file: Mutex::default(), window: Arc::new(Window::new(clock)) }
    }

    // === System secret keys ===

    /// Opens the system secret key of one generation, or of all, for 1 s to [`UNSEAL_MAX`]; after that they are removed
    /// from memory automatically. For a key that is open already, the new deadline replaces the old one, also if it is
    /// earlier. Other generations do not change. It fails only if no file opens; the log names the others. Call it
    /// inside a tokio runtime.
    ///
    /// # Errors
    /// [`KeyStorageError::Window`], [`KeyStorageError::NoRuntime`], [`KeyStorageError::Rejected`],
    /// [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`], [`KeyStorageError::Damaged`]. Keys that were open
    /// before stay open.
    pub fn unseal_of(
        &self,
        only: Option<Generation>,
        opener: Opener<'_>,
        time: Duration,
    ) -> Result<(), KeyStorageError> {
        if !(Duration::from_secs(1)..=UNSEAL_MAX).contains(&time) {
            return Err(KeyStorageError::Window { asked: time });
        }
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| KeyStorageError::NoRuntime)?;
        let generations = only.map_or_else(|| self.generations(), |only| Ok(vec![only]))?;
        let opened = generations.into_iter().map(|generation| (generation, self.open_system(generation, opener)));
        let (mut keys, mut refused) = (Vec::new(), Vec::new());
        for (generation, opened) in opened {
            match opened {
                Ok(key) => keys.push(key),
                Err(error) => refused.push((generation, error)),
            }
        }
        if keys.is_empty() && !refused.is_empty() {
            return Err(refused.swap_remove(0).1);
        }
        for (generation, error) in refused {
            tracing::warn!(%generation, %error, "the system secret key of this generation stays sealed");
        }
        self.window.open(keys, time, &runtime);
        Ok(())
    }

    /// Removes the system secret keys from memory now. A use that is under way ends first.
    pub fn reseal(&self) {
        self.window.close();
    }

    /// State of the system secret keys in this process. Reads the directory.
    pub fn state(&self) -> State {
        let here = self.generations().unwrap_or_default();
        // Less than a millisecond still counts as open.
        let whole_ms = |remaining: Duration| u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX).max(1);
        let remaining_ms = self.window.remaining().map_or(0, whole_ms);
        let open = self.window.keys().iter().map(|key| (key.generation, sha256(&key.public))).collect();
        State { remaining_ms, open, here, ..State::default() }
    }

    /// Uses the system secret key of a generation.
    ///
    /// # Errors
    /// [`KeyStorageError::Sealed`], [`KeyStorageError::GenerationSealed`], [`KeyStorageError::NoGeneration`].
    pub fn with_system_key<T>(
        &self,
        generation: Generation,
        use_key: impl FnOnce(&SystemSecretKey) -> T,
    ) -> Result<T, KeyStorageError> {
        Ok(use_key(&self.open_key(generation)?.secret))
    }

    fn open_key(&self, generation: Generation) -> Result<Arc<OpenKey>, KeyStorageError> {
        self.window.key(generation).map_err(|error| match error {
            KeyStorageError::NoGeneration(_) if self.has(Secret::System(generation)) => {
                KeyStorageError::GenerationSealed(generation)
            }
            other => other,
        })
    }

    /// Opens the system secret key of a generation only for this call, whether or not an operator has unsealed it.
    ///
    /// # Errors
    /// [`KeyStorageError::Rejected`], [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`],
    /// [`KeyStorageError::Damaged`].
    pub fn with_sealed_key<T>(
        &self,
        generation: Generation,
        opener: Opener<'_>,
        use_key: impl FnOnce(&SystemSecretKey) -> T,
    ) -> Result<T, KeyStorageError> {
        Ok(use_key(&self.open_system(generation, opener)?.secret))
    }

    /// The generations whose files have an operator's key among their recipients, each with the result of `of` for its
    /// public key. Reads the directory.
    pub fn sealed_to<T>(&self, operator: OperatorPublicKey, of: impl Fn(&[u8]) -> T) -> Vec<(Generation, T)> {
        let is_sealed_to = |generation: &Generation| {
            let recipients = self.recipients(Secret::System(*generation));
            recipients.is_ok_and(|recipients| recipients.contains(&RecipientInfo::Operator(operator)))
        };
        let public = |generation| {
            let key = self.unsigned_system_public(generation).ok()?;
            Some((generation, of(&key.to_bytes())))
        };
        self.generations().unwrap_or_default().into_iter().filter(is_sealed_to).filter_map(public).collect()
    }

    /// Makes the key pair of the next generation, for a rotation. Its number is higher than `after` and than every
    /// number that was used in this directory. The secret key is sealed to the recipients of generation `last`, which
    /// must be open: the operators' keys in its file, and the passphrases that opened it. None of this needs Argon2's
    /// time and memory again. The secret key is read back from disk before this returns, and is open from then on like
    /// the others. The new public key is not signed in this directory, only in the store's records.
    ///
    /// # Errors
    /// [`KeyStorageError::Sealed`], [`KeyStorageError::Passphrases`], [`KeyStorageError::TooManyGenerations`],
    /// [`KeyStorageError::File`], [`KeyStorageError::Crypto`], [`KeyStorageError::Rng`]; [`KeyStorageError::Damaged`]
    /// when the files of `last` do not belong together.
    pub fn add_generation(
        &self,
        last: Generation,
        after: Generation,
        rng: &dyn Rng,
    ) -> Result<(Generation, PublicKey), KeyStorageError> {
        let known = self.open_key(last)?;
        // Anybody can seal a file to an operator's key. The recipients of this file are trusted only if it contains the
        // right secret.
        self.check_pair(&known, rng)?;
        let next = self.files.next_generation(last.max(after))?;
        let random = &mut generator(rng)?;
        let (public, secret) = setup(random)?;
        let (recipients, passphrases) = (known.recipients.clone(), self.passphrases_of(&known)?);
        let made = OpenKey { generation: next, secret, public: public.to_bytes(), recipients, passphrases };
        let cluster = self.cluster();
        let sealed = seal(
            random,
            &Secret::System(next).to_string(),
            cluster.as_str().as_bytes(),
            &made.secret.to_bytes(),
            &made.recipients_again(),
        )?;
        self.files.write_generation(next, &made.public, &sealed)?;
        if let Err(error) = self.read_back(&made, &sealed, rng) {
            let _ = self.files.remove_sealed(Secret::System(next));
            return Err(error);
        }
        self.window.add(made);
        Ok((next, public))
    }

    /// Stores a generation of another issuer, as [`Directory::import_generation`]. If an operator's passphrase has
    /// opened keys here, and opens this one too, it is open for as long as they are.
    ///
    /// # Errors
    /// As there.
    pub fn import_generation(
        &self,
        generation: Generation,
        public: &[u8],
        sealed: &[u8],
    ) -> Result<bool, KeyStorageError> {
        if !self.files.import_generation(generation, public, sealed)? {
            return Ok(false);
        }
        let (secret, open) = (Secret::System(generation), self.window.keys());
        let file = self.files.read_sealed(secret, self.cluster())?;
        let (mut passphrases, mut file_key) = (Vec::new(), None);
        for known in open.iter().flat_map(|key| &key.passphrases) {
            if let (false, Ok(unlocked)) = (passphrases.contains(known), self.unlock_again(secret, &file, known)) {
                passphrases.push(known.clone());
                file_key = Some(unlocked);
            }
        }
        if let Some(file_key) = file_key.filter(|_| open.iter().all(|key| key.generation != generation)) {
            self.window.add(OpenKey { passphrases, ..self.read_system(generation, &file, &file_key)? });
        }
        Ok(true)
    }

    /// The keys of all passphrases that open a generation's file.
    fn passphrases_of(&self, key: &OpenKey) -> Result<Vec<Arc<PassphraseKey>>, KeyStorageError> {
        let is_passphrase = |recipient: &&RecipientInfo| matches!(recipient, RecipientInfo::Passphrase(_));
        let wanted = key.recipients.iter().filter(is_passphrase).count();
        let secret = Secret::System(key.generation);
        let file = self.files.read_sealed(secret, self.cluster())?;
        // The file may have been replaced since these passphrases opened it.
        let opens = |known: &&Arc<PassphraseKey>| self.unlock_again(secret, &file, known).is_ok();
        let found: Vec<_> = key.passphrases.iter().filter(opens).cloned().collect();
        match found.len() {
            known if known == wanted => Ok(found),
            known => Err(KeyStorageError::Passphrases { path: self.files.path(secret), wanted, known }),
        }
    }

    /// Reads a new generation from disk: the file must have the bytes that were sealed, and open with each passphrase.
    /// Without passphrases this cannot be tested, since only the operators can open the file.
    fn read_back(&self, made: &OpenKey, sealed: &[u8], rng: &dyn Rng) -> Result<(), KeyStorageError> {
        let secret = Secret::System(made.generation);
        self.files.check_sealed(secret, sealed)?;
        let file = self.files.read_sealed(secret, self.cluster())?;
        for passphrase in &made.passphrases {
            let file_key = self.unlock_again(secret, &file, passphrase)?;
            self.check_pair(&self.read_system(made.generation, &file, &file_key)?, rng)?;
        }
        Ok(())
    }

    /// Checks that a secret key decrypts a ciphertext of its generation's public key.
    fn check_pair(&self, key: &OpenKey, rng: &dyn Rng) -> Result<(), KeyStorageError> {
        let public = PublicKey::from_bytes(&key.public)?;
        let policy: Policy = "check: pair".parse().expect("it is a policy");
        let cluster = self.cluster().as_str().as_bytes();
        let random = &mut generator(rng)?;
        let version = NonZeroU32::MIN;
        let probe = PolicySecretKey::generate(random);
        let ciphertext = probe.encrypt(&public, random, &policy, cluster, version)?;
        match key.secret.open_policy_key(&ciphertext, cluster, &policy.id(cluster), version) {
            Ok(opened) if opened == probe => Ok(()),
            _ => Err(self.files.damaged(Secret::System(key.generation), "it does not match its public key")),
        }
    }

    /// Deletes a generation's secret key from disk and memory permanently. Its public key stays. Copies of the disk
    /// still have the secret key.
    ///
    /// # Errors
    /// [`KeyStorageError::NoGeneration`], [`KeyStorageError::File`].
    pub fn destroy_generation(&self, generation: Generation) -> Result<(), KeyStorageError> {
        self.window.forget(generation);
        self.files.remove_sealed(Secret::System(generation))
    }

    /// Seals a secret to other recipients, for example after an operator has left. The old file is deleted from the
    /// directory, but not from copies of it. A system secret key that was open is removed from memory.
    ///
    /// # Errors
    /// Errors of opening and sealing; the old file is then still in place.
    pub fn change_recipients(
        &self,
        secret: Secret,
        opener: Opener<'_>,
        recipients: &[Recipient<'_>],
        rng: &dyn Rng,
    ) -> Result<(), KeyStorageError> {
        if secret == Secret::Records {
            return self.change_record_recipients(opener, recipients, rng);
        }
        let (_, sealed, file_key) = self.seal_again(secret, opener, recipients, rng)?;
        if secret == Secret::Ca {
            return self.replace_ca_file(&sealed, file_key);
        }
        self.files.replace_sealed(secret, &sealed)?;
        // The open key has the old recipients, to whom a new generation would be sealed.
        if let Secret::System(generation) = secret {
            self.window.forget(generation);
        }
        Ok(())
    }

    fn open_system(&self, generation: Generation, opener: Opener<'_>) -> Result<OpenKey, KeyStorageError> {
        let (file, file_key, passphrase) = self.unlock_file(Secret::System(generation), opener)?;
        let passphrases = passphrase.map(Arc::new).into_iter().collect();
        Ok(OpenKey { passphrases, ..self.read_system(generation, &file, &file_key)? })
    }

    /// Reads the secret key of a generation from its file.
    fn read_system(
        &self,
        generation: Generation,
        file: &SealedFile,
        file_key: &FileKey,
    ) -> Result<OpenKey, KeyStorageError> {
        let secret = Secret::System(generation);
        let bytes = file_key.open(file).map_err(|error| self.refused(secret, error))?;
        let opened = SystemSecretKey::from_bytes(bytes.expose())
            .map_err(|_| self.files.damaged(secret, "it holds no system secret key"))?;
        let public = self.unsigned_system_public(generation)?.to_bytes();
        let recipients = file.recipients().collect();
        Ok(OpenKey { generation, secret: opened, public, recipients, passphrases: Vec::new() })
    }
}

impl Deref for KeyStorage {
    type Target = KeyDirectory;

    fn deref(&self) -> &KeyDirectory {
        &self.directory
    }
}

#[cfg(test)]
mod tests;
