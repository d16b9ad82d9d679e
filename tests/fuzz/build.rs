//! Compiles production code without what talks to a real machine.

fn main() {
    println!("cargo::rustc-cfg=quorate_sim");
}
