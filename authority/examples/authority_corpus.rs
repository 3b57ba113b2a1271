//! Writes the fuzzers' first corpus: `authority_corpus DIR` fills `DIR/<target>/`.

#[path = "../fuzz/bodies.rs"]
mod bodies;
#[path = "../fuzz/seeds.rs"]
mod seeds;

use std::fs;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = std::env::args().nth(1).ok_or("usage: authority_corpus DIR")?;
    for (target, body, inputs) in seeds::all() {
        let directory = Path::new(&directory).join(target);
        fs::create_dir_all(&directory)?;
        for (n, input) in inputs.into_iter().enumerate() {
            assert!(body(&input), "seed {n} of {target} is sound");
            fs::write(directory.join(format!("seed-{n}")), input)?;
        }
    }
    Ok(())
}
