//! Fuzz target for untrusted input to the proxy: startup packets, SQL text and messages on a pooled
//! connection.

use quorate_proxy::fuzz;

use crate::input::FuzzInput;

/// The first byte selects how the rest is interpreted.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    match input.byte() % 3 {
        0 => fuzz::fuzz_startup(input.rest()),
        1 => fuzz::fuzz_sql(input.rest()),
        _ => {
            let chunk_size = 1 + input.below(200);
            let messages = frontend_messages(&mut input);
            fuzz::fuzz_pool(&messages, chunk_size);
        }
    }
}

const NAMES: [&str; 4] = ["", "a", "b", "S_1"];
const TEXTS: [&str; 6] =
    ["SELECT 1", "SELECT $1", "DEALLOCATE a", "DEALLOCATE ALL", "SELECT !", "SET a.b = 'c'"];

/// Generates well-formed frontend messages in arbitrary order.
fn frontend_messages(input: &mut FuzzInput<'_>) -> Vec<u8> {
    let messages = input.list(24, |input| {
        let (name, text) = (input.pick(&NAMES), input.pick(&TEXTS));
        let (tag, body) = match input.below(9) {
            0 => (b'P', format!("{name}\0{text}\0\0\0")),
            1 => (b'B', format!("\0{name}\0\0\0\0\0\0\0")),
            2 => (b'D', format!("S{name}\0")),
            3 => (b'D', "P\0".to_owned()),
            4 => (b'E', "\0\0\0\0\0".to_owned()),
            5 => (b'C', format!("S{name}\0")),
            6 => (b'Q', format!("{text}\0")),
            7 => (b'H', String::new()),
            _ => (b'S', String::new()),
        };
        let length = (4 + body.len()) as u32;
        [&[tag][..], &length.to_be_bytes(), body.as_bytes()].concat()
    });
    messages.concat()
}
