//! Fuzzes the readers of the points in a repository. The input is a script that damages a valid sample.
#![no_main]

/// An object and a value each have at most 64 MiB, and a value is copied once.
const MAX_BYTES: u64 = 256 << 20;

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    let bytes = allocation_counter::measure(|| dist_agent_backup::fuzzing::point(script)).bytes_max;
    assert!(bytes <= MAX_BYTES, "{bytes} bytes were allocated");
});
