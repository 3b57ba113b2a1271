//! Secrets that remain on the stack of a thread after it worked with them.

use std::collections::HashSet;
use std::fs::{self, File};
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::thread;

use getrandom::SysRng;
use rand_core::UnwrapErr;

use super::boneh_katz::envelope_key;
use super::decapsulate::PointChecks;
use super::setup::setup;
use crate::curve::Scalar;
use crate::hash::{SEED_BYTES, expand_seed, stream_cipher};
use crate::{Attributes, Policy, SystemSecretKey};

/// Half a number: what is looked for, so that a copy which was overwritten in part is found.
type Half = [u8; 16];

/// Runs `work` on its own thread; returns the thread's stack, dead frames and all, and the result.
fn stack_after<T: Send>(work: impl FnOnce() -> T + Send) -> (Vec<u8>, T) {
    let (sender, receiver) = mpsc::channel();
    let (copied, is_copied) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let result = work();
            let frame = 0_u8;
            sender.send(std::ptr::from_ref(&frame).addr()).unwrap();
            // An error: the other end is dropped once the stack is copied.
            let _ = is_copied.recv();
            result
        });
        let stack = memory_around(receiver.recv().unwrap());
        drop(copied);
        (stack, worker.join().unwrap())
    })
}

/// The whole mapping that an address is in.
fn memory_around(address: usize) -> Vec<u8> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let mut ranges = maps.lines().map(|line| {
        let (start, end) = line.split_once(' ').unwrap().0.split_once('-').unwrap();
        [start, end].map(|address| usize::from_str_radix(address, 16).unwrap())
    });
    let [start, end] = ranges.find(|[start, end]| (*start..*end).contains(&address)).unwrap();
    let mut bytes = vec![0; end - start];
    File::open("/proc/self/mem").unwrap().read_exact_at(&mut bytes, start as u64).unwrap();
    bytes
}

/// Leaves a copy in a dead frame.
#[inline(never)]
fn forget(secret: &[u8]) {
    let mut frame = [0; 32 * 1024];
    frame[..secret.len()].copy_from_slice(secret);
    black_box(&frame);
}

fn halves(bytes: &[u8]) -> impl Iterator<Item = Half> {
    bytes.as_chunks::<16>().0.iter().copied()
}

/// The key's numbers as bytes in both orders and as blst keeps them, and its PRF key.
fn numbers(key: &SystemSecretKey) -> HashSet<Half> {
    let bytes = key.to_bytes();
    let mut rest = bytes.expose();
    let r = Scalar::from_be_bytes_reduced(&[&[1][..], &[0; 32]].concat());
    let mut found = HashSet::new();
    // Each matrix is behind its length and its dimensions; those of A that are the same in every key are left out.
    for entries in [6, 8, 8, 8, 4] {
        let (matrix, others) = rest[6..].split_at(32 * entries);
        rest = others;
        for number in matrix.as_chunks::<32>().0 {
            let number = Scalar::from_be_bytes(number).unwrap();
            if !number.is_zero() && number != Scalar::from_u64(1) {
                for spelling in [number.to_be_bytes(), number.to_le_bytes(), number.mul(r).to_le_bytes()] {
                    found.extend(halves(&spelling));
                }
            }
        }
    }
    found.extend(halves(&rest[2..]));
    assert_eq!(found.len(), 2 * 3 * (2 + 8 + 8 + 8 + 4) + 1);
    found
}

/// Distances of the secrets from the top of the stack; empty when none are left.
fn left(stack: &[u8], secrets: &HashSet<Half>) -> Vec<usize> {
    let places = stack.windows(16).enumerate();
    // Most of a stack was never used.
    let found = places.filter(|(_, bytes)| bytes[..8] != [0; 8] && secrets.contains(*bytes));
    found.map(|(at, _)| stack.len() - at).collect()
}

#[test]
fn the_system_secret_key_does_not_stay_on_the_stack() {
    let (stack, (_, secret)) = stack_after(|| setup(&mut UnwrapErr(SysRng)).unwrap());
    let numbers = numbers(&secret);
    let (control, ()) = stack_after(|| forget(secret.to_bytes().expose()));
    assert!(!left(&control, &numbers).is_empty(), "the search finds what is there");
    // Kernels before 6.7 may merge its mapping with the next thread's stack: the copy would be found there.
    drop(control);
    assert_eq!(left(&stack, &numbers), [0; 0], "setup");
    let (stack, bytes) = stack_after(|| secret.to_bytes());
    assert_eq!(left(&stack, &numbers), [0; 0], "to_bytes");
    let (stack, read) = stack_after(|| SystemSecretKey::from_bytes(bytes.expose()).unwrap());
    assert_eq!(left(&stack, &numbers), [0; 0], "from_bytes");
    let attributes = Attributes::new([("a", "1"), ("b", "2")]).unwrap();
    for _ in 0..2 {
        let (stack, _) = stack_after(|| read.keygen(&mut UnwrapErr(SysRng), &attributes).unwrap());
        assert_eq!(left(&stack, &numbers), [0; 0], "keygen");
    }
}

#[test]
fn decryption_secrets_do_not_stay_on_the_stack() {
    let (public, secret) = setup(&mut UnwrapErr(SysRng)).unwrap();
    let key = secret.keygen(&mut UnwrapErr(SysRng), &Attributes::new([("a", "1")]).unwrap()).unwrap();
    let policy = Policy::parse("a: 1").unwrap();
    let (encrypted, ciphertext) =
        stack_after(|| public.encrypt(&mut UnwrapErr(SysRng), &policy, b"plaintext").unwrap());
    let (decrypted, _) = stack_after(|| key.decrypt(&ciphertext).unwrap());
    let k = key.decapsulate_with_wires(&ciphertext, &[0, 1], PointChecks::Sums).unwrap();
    let mut seed: [u8; SEED_BYTES] = *ciphertext.envelope().first_chunk().unwrap();
    stream_cipher(&envelope_key(&k), &mut seed);
    let mac_key = expand_seed(&seed).mac_key;
    let secrets: HashSet<Half> =
        halves(&k.to_bytes()).chain(halves(&*envelope_key(&k))).chain(halves(&*mac_key)).collect();
    assert_eq!(left(&encrypted, &secrets), [0; 0], "encrypt");
    assert_eq!(left(&decrypted, &secrets), [0; 0], "decrypt");
}
