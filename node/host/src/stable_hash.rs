//! The hash that derives addresses and labels from names. It is identical on all nodes and in all releases.

/// FNV-1a, folded to 32 bits.
pub fn of(bytes: impl Iterator<Item = u8>) -> u32 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in bytes {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    // Any 32 bits of the hash are sufficient.
    #[allow(clippy::cast_possible_truncation)]
    let folded = (hash ^ (hash >> 32)) as u32;
    folded ^ (folded >> 16)
}
