//! Entry point of `hactl`, which shows and changes the clusters of a control plane. The
//! implementation is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    quorate_types::version::set(quorate_build_id::version!());
    quorate_cli::main()
}
