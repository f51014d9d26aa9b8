//! Hashes whose results never change between versions or machines, because nodes store and compare them.

const FNV_OFFSET: u64 = 0xCBF2_9CE4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01B3;

/// Returns the 64-bit FNV-1a hash of the bytes.
pub fn fnv(bytes: impl IntoIterator<Item = u8>) -> u64 {
    bytes.into_iter().fold(FNV_OFFSET, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME))
}

/// Returns the 64-bit FNV-1a hash of the bytes, passed through the finalizer of MurmurHash3. The finalizer is needed
/// because FNV alone mixes the upper bits poorly.
pub fn stable_hash(bytes: impl IntoIterator<Item = u8>) -> u64 {
    let mix = |hash: u64| hash ^ (hash >> 33);
    mix(mix(mix(fnv(bytes)).wrapping_mul(0xFF51_AFD7_ED55_8CCD)).wrapping_mul(0xC4CE_B9FE_1A85_EC53))
}
