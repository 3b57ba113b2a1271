//! Keeps the module in memory after `dlclose`: OpenSSL holds our callbacks and error texts longer than the provider.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
}
