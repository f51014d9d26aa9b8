//! Compares versions of a value's data format. A value can be a container for values of another type. Its version may
//! then have two parts: the outer version belongs to the container, and the inner version belongs to the content
//! ([`Value::INNER_VERSION_BITS`](crate::Value::INNER_VERSION_BITS)).
//!
//! The parts must be compared separately. For example, take a program with outer version 5 and inner version 2, and
//! data with outer version 4 and inner version 3. As a single number, the program's version is higher. Yet the program
//! may be unable to read the data, because the data's inner version is newer.

/// Compares the versions of one value type, part by part.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VersionParts {
    /// The number of low bits that hold the inner version; 0 if there is only one part.
    pub(crate) inner_bits: u32,
}

impl VersionParts {
    /// Whether a program can read `version`. `newest` is the newest version that the program can read.
    pub(crate) fn covers(self, newest: u32, version: u32) -> bool {
        self.newer(newest, version) == newest
    }

    /// Returns the maximum of each part. A program needs at least this version to read both `one` and `other`.
    pub(crate) fn newer(self, one: u32, other: u32) -> u32 {
        self.by_part(one, other, u32::max)
    }

    /// Returns the minimum of each part. This is the newest version that is readable both by a program of version `one`
    /// and by a program of version `other`.
    pub(crate) fn older(self, one: u32, other: u32) -> u32 {
        self.by_part(one, other, u32::min)
    }

    /// Returns the parts of `later` that differ from those of `first`. The other parts are 0.
    pub(crate) fn changed(self, first: u32, later: u32) -> u32 {
        self.by_part(first, later, |first, later| if first == later { 0 } else { later })
    }

    /// Returns the version of the user's types: the inner version, if there is one.
    pub(crate) fn content(self, version: u32) -> u32 {
        if self.inner_bits == 0 { version } else { version & self.inner_mask() }
    }

    fn inner_mask(self) -> u32 {
        1_u32.checked_shl(self.inner_bits).map_or(u32::MAX, |above| above - 1)
    }

    fn by_part(self, one: u32, other: u32, choose: fn(u32, u32) -> u32) -> u32 {
        let inner = self.inner_mask();
        choose(one & !inner, other & !inner) | choose(one & inner, other & inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_and_outer_versions_are_compared_separately() {
        let parts = VersionParts { inner_bits: 16 };
        // Each row has two versions, the results of `newer` and `older`, and whether each version covers the other.
        let table = [
            ((0x5_0002, 0x4_0003), (0x5_0003, 0x4_0002), (false, false)),
            ((0x5_0003, 0x4_0003), (0x5_0003, 0x4_0003), (true, false)),
            ((0x5_0002, 0x5_0003), (0x5_0003, 0x5_0002), (false, true)),
            ((0x5_0002, 0x5_0002), (0x5_0002, 0x5_0002), (true, true)),
        ];
        for ((one, other), expected, covers) in table {
            assert_eq!((parts.newer(one, other), parts.older(one, other)), expected, "{one:x} {other:x}");
            assert_eq!((parts.covers(one, other), parts.covers(other, one)), covers, "{one:x} {other:x}");
        }
        let plain = VersionParts { inner_bits: 0 };
        assert_eq!((plain.newer(0x5_0002, 0x4_0003), plain.older(0x5_0002, 0x4_0003)), (0x5_0002, 0x4_0003));
    }
}
