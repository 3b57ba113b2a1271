//! Writes the fuzzers' first corpus: `kv_corpus DIR` fills `DIR/<target>/`.

#[path = "../../fuzz/bodies.rs"]
mod bodies;
#[path = "../../fuzz/seeds.rs"]
mod seeds;

use std::fs;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = std::env::args().nth(1).ok_or("usage: kv_corpus DIR")?;
    for (target, body, input) in seeds::all() {
        assert!(body(&input), "the seed of {target} is sound");
        let directory = Path::new(&directory).join(target);
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("seed"), input)?;
    }
    Ok(())
}
