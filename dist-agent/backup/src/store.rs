//! The object store below a repository of backups: a folder, or an S3-compatible bucket.
//!
//! There are no locks and no conditional writes, because many S3-compatible servers ignore the conditions.

mod folder;
mod bucket;
mod identity;
mod http;
mod environment;
#[cfg(any(test, fuzzing, feature = "test-store"))]
mod memory;

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, io};

use dist_agent_api::{Location, slip};

#[cfg(any(test, fuzzing, feature = "test-store"))]
pub use self::memory::Memory;

/// The maximum size of an object. Each object is in memory as a whole, so that a request can be repeated.
pub const MAX_OBJECT_BYTES: usize = 64 << 20;

/// Named objects. A name consists of segments with `/` between them, and must not be the folder of another name.
///
/// All methods block, and retry after temporary errors. A write that has failed may still take effect, even later.
/// `Display` shows the location.
pub trait Store: Send + Sync + fmt::Display {
    /// Creates or replaces an object durably.
    ///
    /// In a folder and in Amazon S3, the object appears whole or not at all. Other servers may show a part during the
    /// upload, and lose the old object if the upload fails. So use checksums, and write important objects only once.
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Reads an object. Returns `None` if the object does not exist.
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Lists the objects at all depths below `folder`, sorted by name. `folder` is empty, or ends with `/`.
    ///
    /// The list is no snapshot. It includes the files `NAME.*.partial` of unfinished writes to a folder.
    fn list(&self, folder: &str) -> io::Result<Vec<Object>>;

    /// Deletes an object durably, if it exists.
    fn delete(&self, name: &str) -> io::Result<()>;

    /// Describes the location, including the machine.
    fn in_words(&self) -> String {
        format!("the folder {self} on this machine")
    }
}

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The full name, including the listed folder.
    pub name: String,
    pub bytes: u64,
    /// The time of the last write, by the store's clock.
    pub modified: SystemTime,
}

/// Opens `s3://BUCKET/PREFIX`, or the folder with this path. Sends no request, and creates nothing.
pub fn open(given: &str) -> io::Result<Arc<dyn Store>> {
    // A folder that exists may have backups, however odd its name is.
    let is_folder = |location: &str| Path::new(location).is_dir();
    let location = if is_folder(given) { given } else { given.trim() };
    if location != given {
        eprintln!("warning: white space around the location is ignored; if its name ends so, append `/`");
    }
    match location.split_once("://") {
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("s3") => {
            Ok(Arc::new(bucket::Bucket::open(path, environment::Environment::of_process())?))
        }
        // A mistyped URL must not put the backups on the local disk.
        _ if location.is_empty() || is_url(location) => Err(io::Error::other(format!(
            "`{}` is neither the path of a folder nor s3://BUCKET/PREFIX; the address of an S3 server belongs in \
             AWS_ENDPOINT_URL, and its keys in the variables or the profile of AWS",
            Location::new(location)
        ))),
        _ => match slip(Path::new(location)).filter(|_| !is_folder(location)) {
            Some(slip) => Err(io::Error::other(format!("{slip}; a bucket is written as s3://BUCKET/PREFIX"))),
            None => Ok(Arc::new(folder::Folder::open(location)?)),
        },
    }
}

/// Whether `location` is meant as a URL, and not as a path.
pub fn is_url(location: &str) -> bool {
    location.contains("://") || location.starts_with("s3:")
}

/// Refuses a name that could lead out of the store.
fn check_name(name: &str) -> io::Result<()> {
    let has_windows_syntax = cfg!(windows) && name.contains(['\\', ':']);
    if has_windows_syntax || name.split('/').any(|segment| matches!(segment, "" | "." | "..")) {
        return Err(io::Error::other(format!("`{name}` must be a relative path without `//`, `.` and `..`")));
    }
    Ok(())
}

fn check_folder(folder: &str) -> io::Result<()> {
    match folder.strip_suffix('/') {
        Some(name) => check_name(name),
        None if folder.is_empty() => Ok(()),
        None => Err(io::Error::other(format!("the folder `{folder}` must end with `/`"))),
    }
}

fn check_size(bytes: u64) -> io::Result<()> {
    if bytes > MAX_OBJECT_BYTES as u64 {
        return Err(io::Error::other(format!("the object has {bytes} bytes, and may have at most {MAX_OBJECT_BYTES}")));
    }
    Ok(())
}

/// Adds the action and the object's location to an error.
fn failed(action: &str, store: &dyn Store, name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {action} {store}/{name}: {error}"))
}

#[cfg(test)]
mod tests;
