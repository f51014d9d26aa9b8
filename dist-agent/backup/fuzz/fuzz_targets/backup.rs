//! Fuzzes the readers of backup files. The input is a script that damages a valid sample.
#![no_main]

/// A block has at most 63 MiB.
const MAX_BYTES: u64 = 72 << 20;

libfuzzer_sys::fuzz_target!(|script: &[u8]| {
    let bytes = allocation_counter::measure(|| dist_agent_backup::fuzzing::backup(script)).bytes_max;
    assert!(bytes <= MAX_BYTES, "{bytes} bytes were allocated");
});
