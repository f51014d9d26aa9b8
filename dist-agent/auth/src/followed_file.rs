//! Files that are reloaded while the node runs: its certificates, its HTTP clients, and the options of its sinks.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::time::Duration;

use checked_locks::{Mutex, Published, Subscription};
use tokio::task::spawn_blocking;

/// How often the files are read. Changes are detected by comparing their contents. Comparing modification times would
/// miss some changes, such as a symbolic link that points to a new target.
const INTERVAL: Duration = Duration::from_secs(1);

/// A hash of each file's contents; `None` for a file that cannot be read. The contents are not kept, because a list of
/// clients may have many megabytes.
type Contents = Vec<Option<u64>>;

/// The values whose files are invalid now. A process runs only one node.
static NOT_RELOADED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

/// Returns the names of the values whose previous version is still in use.
pub fn not_reloaded() -> BTreeSet<&'static str> {
    NOT_RELOADED.lock().clone()
}

/// Loads a value from files, and loads it again whenever they change. The function `make` does the loading. Reloading
/// stops when the returned receiver and all its clones are dropped. If the files become invalid or disappear, the last
/// value stays in use. `what` names the value in log messages.
pub fn follow<T, E>(
    what: &'static str,
    files: Vec<PathBuf>,
    make: impl Fn() -> Result<T, E> + Clone + Send + 'static,
) -> Result<Subscription<T>, E>
where
    T: Send + Sync + 'static,
    E: Display + Send + 'static,
{
    follow_with_named(what, files, |_| NamedFiles::default(), make)
}

/// Makes a value from two followed ones, and makes it again whenever one of them changes.
pub fn combine<A, B, T>(
    mut first: Subscription<A>,
    mut second: Subscription<B>,
    make: fn(&A, &B) -> T,
) -> Subscription<T>
where
    A: Clone + Send + Sync + 'static,
    B: Clone + Send + Sync + 'static,
    T: Send + Sync + 'static,
{
    let (made, watching) = Published::channel(make(&first.get_and_update(), &second.get_and_update()));
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Ok(()) = first.changed() => {}
                Ok(()) = second.changed() => {}
                () = made.closed() => return,
            }
            made.send_replace(make(&first.get_and_update(), &second.get_and_update()));
        }
    });
    watching
}

/// The further files from which a value was made.
#[derive(Default)]
pub(crate) struct NamedFiles {
    pub(crate) paths: Vec<PathBuf>,
    /// Counts the changes of inputs that are no files.
    pub(crate) changes: u64,
    /// The reason why the value still has the previous version of one of these files.
    pub(crate) error: Option<String>,
}

/// Like [`follow`], for files that name further files. `named` returns those of the current value. A newly named file
/// counts as changed, because it may have changed since `make` read it.
pub(crate) fn follow_with_named<T, E>(
    what: &'static str,
    files: Vec<PathBuf>,
    named: fn(&T) -> NamedFiles,
    make: impl Fn() -> Result<T, E> + Clone + Send + 'static,
) -> Result<Subscription<T>, E>
where
    T: Send + Sync + 'static,
    E: Display + Send + 'static,
{
    // Read the files before calling `make`. If a file changes between these two steps, the next comparison then detects
    // the change.
    let used = contents(&files, 0);
    let (made, watching) = Published::channel(make()?);
    tokio::spawn(read_again(what, files, named, used, make, made));
    Ok(watching)
}

async fn read_again<T, E>(
    what: &'static str,
    files: Vec<PathBuf>,
    named: fn(&T) -> NamedFiles,
    mut used: Contents,
    make: impl Fn() -> Result<T, E> + Clone + Send + 'static,
    made: Published<T>,
) where
    T: Send + 'static,
    E: Display + Send + 'static,
{
    let (mut seen, mut logged_error) = (used.clone(), None);
    let mut announced = 0;
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = made.closed() => return,
        }
        let NamedFiles { paths, changes, .. } = made.read(named);
        let (to_read, make) = ([files.clone(), paths].concat(), make.clone());
        // `spawn_blocking` fails only when the runtime shuts down.
        let Ok(now) = spawn_blocking(move || contents(&to_read, changes)).await else { return };
        // Wait until the files stay the same for one interval. A file may be half written, or only some of the files
        // may have been replaced so far.
        let is_settled = std::mem::replace(&mut seen, now.clone()) == now;
        // After an error, try again even if the contents are unchanged. The cause may have been fixed without editing
        // the files, for instance with `chmod`.
        if !is_settled || (now == used && logged_error.is_none()) {
            continue;
        }
        let Ok(result) = spawn_blocking(make).await else { return };
        let error = match result {
            Ok(found) => {
                let error = named(&found).error;
                // A retry that changes nothing must not wake the receivers, of which each stream has one.
                if now != used || error != logged_error {
                    made.send_replace(found);
                    tracing::info!("reloaded {what}");
                }
                error
            }
            Err(error) => {
                // The previous value follows its other inputs, so its receivers must look at it again.
                made.send_if_modified(|_| std::mem::replace(&mut announced, changes) != changes);
                Some(error.to_string())
            }
        };
        if let Some(error) = error.as_deref() {
            if logged_error.as_deref() != Some(error) {
                tracing::error!(error, "could not reload {what}; the previous version stays in use");
            }
            NOT_RELOADED.lock().insert(what);
        } else {
            NOT_RELOADED.lock().remove(what);
        }
        logged_error = error;
        used = now;
    }
}

fn contents(files: &[PathBuf], changes: u64) -> Contents {
    let hash = |bytes: Vec<u8>| BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes);
    files.iter().map(|file| std::fs::read(file).ok().map(hash)).chain([Some(changes)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changed_files_are_read_again_and_wrong_files_change_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["a", "b"].map(|name| directory.path().join(name));
        let (read, write) = (files.clone(), |at: usize, text: &str| std::fs::write(&files[at], text).unwrap());
        let make = move || {
            let [a, b] = &read;
            let text = std::fs::read_to_string(a)? + &std::fs::read_to_string(b)?;
            text.parse::<u32>().map_err(std::io::Error::other)
        };
        assert!(follow("numbers", files.to_vec(), make.clone()).is_err());
        write(0, "1");
        write(1, "2");
        let mut number = follow("numbers", files.to_vec(), make).unwrap();
        assert_eq!(number.get(), 12);
        let mut becomes = async |expected: u32| {
            number.wait_for(|number| *number == expected).await.unwrap();
            tokio::time::sleep(INTERVAL * 4).await;
            assert_eq!(number.get(), expected);
        };
        write(1, "3");
        becomes(13).await;
        for wrong in ["", "nonsense"] {
            write(0, wrong);
            write(1, wrong);
            becomes(13).await;
        }
        std::fs::remove_file(&files[0]).unwrap();
        becomes(13).await;
        write(0, "4");
        write(1, "5");
        becomes(45).await;
    }
}
