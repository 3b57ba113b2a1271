//! Many secrets under one policy: a machine decrypts the policy's key once, and then unwraps each secret cheaply.

use std::num::NonZeroU32;

use cinnabar_abe::envelope::{Context, Kind, PolicySecretKey, wrap};
use cinnabar_abe::{Attributes, Error, Policy, setup};

const CLUSTER: &[u8] = b"example";
const VERSION: NonZeroU32 = NonZeroU32::MIN;

fn main() -> Result<(), Error> {
    let mut rng = rand_core::UnwrapErr(getrandom::SysRng);
    let (public, secret) = setup(&mut rng)?;
    let machine = secret.keygen(&mut rng, &Attributes::new([("region", "EU")])?)?;

    // Once for each policy: a key pair whose private half is kept only as a ciphertext.
    let policy = Policy::parse("region: EU or country: US")?;
    let (policy_key, ciphertext) = {
        let pair = PolicySecretKey::generate(&mut rng);
        (pair.public_key(), pair.encrypt(&public, &mut rng, &policy, CLUSTER, VERSION)?)
    };
    println!("policy key: {} bytes", ciphertext.as_bytes().len());

    // Once on each machine.
    let opened = PolicySecretKey::decrypt(&machine, &ciphertext, CLUSTER, &policy.id(CLUSTER), VERSION)?;

    for name in ["database", "payments"] {
        // A wrapped secret opens only with the same context, so it cannot be moved to another name.
        let context = Context {
            cluster: CLUSTER,
            kind: Kind::Secret,
            zone: "shop",
            name,
            spki_sha256: None,
            policy: policy.id(CLUSTER),
            policy_key_version: VERSION,
        };
        let wrapped = wrap(&mut rng, &policy_key, &context, b"a password")?;
        assert_eq!(opened.unwrap(&context, &wrapped)?.expose(), b"a password");
        println!("{name}: {} bytes", wrapped.as_bytes().len());
    }
    Ok(())
}
