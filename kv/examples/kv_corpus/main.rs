//! Writes the fuzzers' first corpus: `kv_corpus FOLDER` fills `FOLDER/<target>/`.

#[path = "../../fuzz/bodies.rs"]
mod bodies;
#[path = "../../fuzz/seeds.rs"]
mod seeds;

use std::fs;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = std::env::args().nth(1).ok_or("usage: kv_corpus FOLDER")?;
    for (target, body, input) in seeds::all() {
        assert!(body(&input), "the seed of {target} is sound");
        let folder = Path::new(&folder).join(target);
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("seed"), input)?;
    }
    Ok(())
}
