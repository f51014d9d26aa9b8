//! A store in memory, for tests and the simulation.

use std::collections::BTreeMap;
use std::time::SystemTime;
use std::{fmt, io};

use checked_locks::Mutex;

use super::{Object, Store, check_folder, check_name, check_size};

#[derive(Default)]
pub struct Memory(Mutex<BTreeMap<String, (Vec<u8>, SystemTime)>>);

impl Store for Memory {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        check_name(name)?;
        check_size(bytes.len() as u64)?;
        self.0.lock().insert(name.to_owned(), (bytes.to_vec(), SystemTime::now()));
        Ok(())
    }

    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        check_name(name)?;
        Ok(self.0.lock().get(name).map(|(bytes, _)| bytes.clone()))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Object>> {
        check_folder(folder)?;
        let mut objects = Vec::new();
        for (name, (bytes, modified)) in self.0.lock().iter().filter(|(name, _)| name.starts_with(folder)) {
            objects.push(Object { name: name.clone(), bytes: bytes.len() as u64, modified: *modified });
        }
        Ok(objects)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        check_name(name)?;
        self.0.lock().remove(name);
        Ok(())
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("memory")
    }
}
