//! Fuzzes the readers of the log. The input is a script that damages a valid sample.
#![no_main]

/// The memory depends only on the size of the files.
const MAX_BYTES: u64 = 4 << 20;

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    let bytes = allocation_counter::measure(|| rafted_value::fuzzing::log(script)).bytes_max;
    assert!(bytes <= MAX_BYTES, "{bytes} bytes were allocated");
});
