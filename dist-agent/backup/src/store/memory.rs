//! A store in memory, for tests and the simulation.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;
use std::{fmt, io};

use super::{Object, Store, check_folder, check_name, check_size};

#[derive(Default)]
pub struct Memory(Mutex<BTreeMap<String, (Vec<u8>, SystemTime)>>);

impl Memory {
    fn objects(&self) -> MutexGuard<'_, BTreeMap<String, (Vec<u8>, SystemTime)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for Memory {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        check_name(name)?;
        check_size(bytes.len() as u64)?;
        self.objects().insert(name.to_owned(), (bytes.to_vec(), SystemTime::now()));
        Ok(())
    }

    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        check_name(name)?;
        Ok(self.objects().get(name).map(|(bytes, _)| bytes.clone()))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Object>> {
        check_folder(folder)?;
        let mut objects = Vec::new();
        for (name, (bytes, modified)) in self.objects().iter().filter(|(name, _)| name.starts_with(folder)) {
            objects.push(Object { name: name.clone(), bytes: bytes.len() as u64, modified: *modified });
        }
        Ok(objects)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        check_name(name)?;
        self.objects().remove(name);
        Ok(())
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("memory")
    }
}
