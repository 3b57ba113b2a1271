//! The seeds of the fuzzer, read as it reads them.

#[path = "../fuzz/bodies.rs"]
mod bodies;

#[test]
fn the_seeds_reach_the_check_of_handshakes_and_no_damage_to_them_panics() {
    let mut signed = 0;
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/seeds/plain")).unwrap() {
        let mut seed = std::fs::read(entry.unwrap().path()).unwrap();
        signed += bodies::plain(&seed);
        for at in 0..seed.len() {
            seed[at] ^= 0x81;
            bodies::plain(&seed);
            seed[at] ^= 0x81;
        }
    }
    assert_eq!(signed, 6);
}
