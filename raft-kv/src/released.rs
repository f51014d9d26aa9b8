//! Tests that the bytes of earlier releases are still read.

#[cfg(test)]
mod tests;
