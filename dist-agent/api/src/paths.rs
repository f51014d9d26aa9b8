//! Finds slips in the paths that people type.

use std::path::Path;

use crate::location::Location;

/// If a path was probably not meant as it is written, returns the cause and the remedy.
pub fn slip(path: &Path) -> Option<String> {
    let text = path.to_string_lossy();
    let first = text.split('/').next().filter(|_| path.is_relative()).unwrap_or_default();
    let is_time = |(before, after): (&str, &str)| {
        let minutes = after.split(|next: char| !next.is_ascii_digit()).next().unwrap_or_default();
        before.ends_with(|last: char| last.is_ascii_digit()) && minutes.len() == 2 && minutes < "60"
    };
    let cause = if text.trim() != text {
        "begins or ends with white space: remove it"
    } else if text == "-" {
        "usually means standard input or output: if you mean a path with this name, put `./` before it"
    } else if first.starts_with(['~', '$', '"', '\'']) {
        "begins with a character that only a shell interprets: write the full path, or put `./` before it"
    } else if first.split_once(':').is_some_and(|parts| !is_time(parts)) {
        "looks like a remote location, but is a path on this machine: if you mean that path, put `./` before it"
    } else {
        return None;
    };
    Some(format!("{:?} {cause}", Location::of_path(path)))
}

/// Whether a path is a remote location with credentials. A local file with such a name would disclose them.
pub fn has_credentials(path: &Path) -> bool {
    slip(path).is_some() && Location::of_path(path).has_secret()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_locations_shell_syntax_and_stray_line_ends_are_slips() {
        for given in ["b2:backups:shop", "10.0.0.1:9000/a", "backup@nas:/srv", "~/a", "$HOME/a", "\"a\"", "/a\n", "-"] {
            assert!(slip(Path::new(given)).is_some_and(|slip| slip.starts_with(&format!("{given:?} "))), "{given}");
        }
        for given in ["./b2:backups", "./~", "/srv/a:b", "srv/~a:b", "shop-2027-01-04T09:30:00", "my backups"] {
            assert_eq!(slip(Path::new(given)), None);
        }
    }
}
