//! Reads certificates from a file.

use std::path::Path;

use dist_agent_core::node_support::text_file::{self, FileError};
use ureq::tls::{Certificate, PemItem, parse_pem};

/// Reads the certificates of a PEM file.
pub fn certificates(path: &Path) -> Result<Vec<Certificate<'static>>, FileError> {
    let text = text_file::read(path)?;
    let items = parse_pem(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let items = items.map_err(|error| FileError::new(path, error))?;
    let certificates = items.into_iter().filter_map(|item| match item {
        PemItem::Certificate(certificate) => Some(certificate),
        _ => None,
    });
    let certificates: Vec<_> = certificates.collect();
    if certificates.is_empty() { Err(FileError::new(path, "there is no certificate in it")) } else { Ok(certificates) }
}
