//! Fuzzes the readers of snapshots. The input is a script that damages a valid sample.
#![no_main]

/// A frame has at most 1 MiB.
const MAX_BYTES: u64 = 4 << 20;

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    let bytes = allocation_counter::measure(|| rafted_value::fuzzing::snapshot(script)).bytes_max;
    assert!(bytes <= MAX_BYTES, "{bytes} bytes were allocated");
});
