//! Compiles production code for the simulated world, without what talks to a real machine.

fn main() {
    println!("cargo::rustc-cfg=quorate_sim");
}
