//! Authenticated encryption of a stream of any length: for backups, and for keys on their way to another authority.
//!
//! It is the STREAM construction (Hoang, Reyhanitabar, Rogaway, Vizár, CRYPTO 2015) with ChaCha20-Poly1305. Invariant:
//! a reader returns only authentic bytes, and reports the end only if nothing was cut off. Each stream has its own key,
//! derived from the secret, the purpose and a random salt. Layout: `docs/formats.md#encrypted-streams`.

use std::io::{self, Read, Write};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use cinnabar_abe::SecretBytes;
use cinnabar_runtime::Rng;
use zeroize::Zeroizing;

const FORMAT: u8 = 1;
const SALT_BYTES: usize = 32;
/// Plaintext of every chunk but the last one, which is shorter.
const CHUNK_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;

/// The state that both directions share.
struct Chunks {
    key: LessSafeKey,
    number: u64,
    /// It never grows, so that no copy of the plaintext stays in memory.
    buffer: Zeroizing<Vec<u8>>,
}

impl Chunks {
    fn new(purpose: &str, secret: &[u8], salt: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(purpose);
        let key = Zeroizing::new(*hasher.update(salt).update(secret).finalize().as_bytes());
        let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &*key).expect("it has 32 bytes"));
        Self { key, number: 0, buffer: Zeroizing::new(Vec::with_capacity(CHUNK_BYTES + TAG_BYTES)) }
    }

    fn next_nonce(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.number.to_le_bytes());
        nonce[NONCE_LEN - 1] = is_last.into();
        self.number += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts what is written to it. The stream is complete only after [`Writer::finish`].
pub struct Writer<W> {
    out: W,
    chunks: Chunks,
}

impl<W: Write> Writer<W> {
    /// Begins a stream. `secret` has at least 128 bits of entropy; `purpose` is unique for each kind of content.
    ///
    /// # Errors
    /// Those of `out` and of `rng`.
    pub fn new(mut out: W, purpose: &str, secret: &[u8], rng: &dyn Rng) -> io::Result<Self> {
        let mut header = [FORMAT; 1 + SALT_BYTES];
        rng.fill(&mut header[1..]).map_err(io::Error::other)?;
        out.write_all(&header)?;
        Ok(Self { out, chunks: Chunks::new(purpose, secret, &header[1..]) })
    }

    /// Writes the last chunk.
    ///
    /// # Errors
    /// Those of the output.
    pub fn finish(mut self) -> io::Result<W> {
        self.seal(true).map(|()| self.out)
    }

    fn seal(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = self.chunks.next_nonce(is_last);
        let Chunks { key, buffer, .. } = &mut self.chunks;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut **buffer).map_err(io::Error::other)?;
        self.out.write_all(buffer).map(|()| buffer.clear())
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES.saturating_sub(self.chunks.buffer.len()));
        self.chunks.buffer.extend_from_slice(&bytes[..length]);
        if self.chunks.buffer.len() == CHUNK_BYTES {
            self.seal(false)?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Decrypts a stream. A read fails with `InvalidData` for a stream that was changed or cut, or has another key.
pub struct Reader<R> {
    input: R,
    chunks: Chunks,
    /// Range of the buffer that is authentic and not returned yet.
    unread: std::ops::Range<usize>,
    is_complete: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the beginning of a stream.
    ///
    /// # Errors
    /// Those of `input`; `InvalidData` for another format.
    pub fn new(mut input: R, purpose: &str, secret: &[u8]) -> io::Result<Self> {
        let mut header = [0; 1 + SALT_BYTES];
        input.read_exact(&mut header)?;
        if header[0] != FORMAT {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "another version of Cinnabar has written it"));
        }
        Ok(Self { input, chunks: Chunks::new(purpose, secret, &header[1..]), unread: 0..0, is_complete: false })
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() && !self.is_complete {
            self.chunks.buffer.clear();
            let length =
                self.input.by_ref().take((CHUNK_BYTES + TAG_BYTES) as u64).read_to_end(&mut self.chunks.buffer)?;
            let is_last = length < CHUNK_BYTES + TAG_BYTES;
            let nonce = self.chunks.next_nonce(is_last);
            let opened = self.chunks.key.open_in_place(nonce, Aad::empty(), &mut self.chunks.buffer);
            let damaged = |_| io::Error::new(io::ErrorKind::InvalidData, "it is damaged or incomplete");
            (self.unread, self.is_complete) = (0..opened.map_err(damaged)?.len(), is_last);
        }
        let length = (&self.chunks.buffer[self.unread.clone()]).read(out)?;
        self.unread.start += length;
        Ok(length)
    }
}

/// Encrypts one value.
///
/// # Errors
/// That of `rng`.
pub fn wrap(purpose: &str, secret: &[u8], plain: &[u8], rng: &dyn Rng) -> io::Result<Vec<u8>> {
    let mut writer = Writer::new(Vec::new(), purpose, secret, rng)?;
    writer.write_all(plain).and_then(|()| writer.finish())
}

/// Decrypts the result of [`wrap`]; none if it was changed, or has another purpose or secret.
pub fn unwrap(purpose: &str, secret: &[u8], wrapped: &[u8]) -> Option<SecretBytes> {
    let mut plain = Zeroizing::new(Vec::with_capacity(wrapped.len()));
    Reader::new(wrapped, purpose, secret).and_then(|mut reader| reader.read_to_end(&mut plain)).ok()?;
    Some(SecretBytes::new(std::mem::take(&mut *plain)))
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::env::SystemRng;

    use super::*;

    #[test]
    fn a_stream_opens_only_whole_unchanged_and_with_its_key() {
        let sealed_chunk = CHUNK_BYTES + TAG_BYTES;
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 7] {
            let plain: Vec<u8> = (0..=250).cycle().take(length).collect();
            let wrapped = wrap("test", b"secret", &plain, &SystemRng).unwrap();
            assert_eq!(unwrap("test", b"secret", &wrapped).unwrap().expose(), plain);
            assert!(unwrap("test", b"other", &wrapped).is_none() && unwrap("other", b"secret", &wrapped).is_none());
            let borders = (1 + SALT_BYTES..wrapped.len()).step_by(sealed_chunk);
            for at in borders.chain([0, 1, wrapped.len() - 1]) {
                assert!(unwrap("test", b"secret", &wrapped[..at]).is_none(), "{length} cut at {at}");
                let mut changed = wrapped.clone();
                changed[at] ^= 1;
                assert!(unwrap("test", b"secret", &changed).is_none(), "{length} changed at {at}");
            }
            assert!(unwrap("test", b"secret", &[&wrapped[..], &[0]].concat()).is_none());
        }
        let mut swapped = wrap("test", b"secret", &vec![0; 2 * CHUNK_BYTES], &SystemRng).unwrap();
        swapped[1 + SALT_BYTES..][..2 * sealed_chunk].rotate_left(sealed_chunk);
        assert!(unwrap("test", b"secret", &swapped).is_none());
    }
}
