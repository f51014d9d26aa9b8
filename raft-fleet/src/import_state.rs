//! The values that callers on this node are importing. The first replica of each new group fetches its value from
//! here (`groups/imports.rs`).

use std::collections::BTreeMap;

use checked_locks::Mutex;
use rafted_value::encoded::ExportedValue;

use crate::messages::{AskImport, ImportAnswer, ImportStep};

/// The running imports, by their random ids.
#[derive(Default)]
pub(crate) struct Imports(Mutex<BTreeMap<u64, Import>>);

struct Import {
    /// The value, or why the import must be cancelled.
    value: Result<ExportedValue, String>,
    /// The latest incarnation of the group for which the value was fetched.
    incarnation: Option<u64>,
}

/// Keeps a value available. If this is dropped before the group runs, the cluster cancels the import.
pub(crate) struct Offer<'a> {
    imports: &'a Imports,
    pub(crate) id: u64,
}

impl Imports {
    pub(crate) fn offer(&self, value: ExportedValue) -> Offer<'_> {
        let id = rand::random();
        self.0.lock().insert(id, Import { value: Ok(value), incarnation: None });
        Offer { imports: self, id }
    }

    pub(crate) fn answer(&self, request: AskImport) -> ImportAnswer {
        let mut imports = self.0.lock();
        let Some(import) = imports.get_mut(&request.id) else { return ImportAnswer::Ended };
        let Ok(value) = &import.value else { return ImportAnswer::Ended };
        match request.step {
            ImportStep::Check => ImportAnswer::Running,
            ImportStep::Block { incarnation, number } => {
                import.incarnation = import.incarnation.max(Some(incarnation));
                ImportAnswer::Block(value.0.get(number as usize).cloned())
            }
            ImportStep::Fail(reason) => {
                import.value = Err(reason);
                ImportAnswer::Ended
            }
        }
    }
}

impl Offer<'_> {
    pub(crate) fn fail(&self, reason: String) {
        self.imports.answer(AskImport { id: self.id, step: ImportStep::Fail(reason) });
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.imports.0.lock().get(&self.id)?.value.as_ref().err().cloned()
    }

    pub(crate) fn incarnation(&self) -> Option<u64> {
        self.imports.0.lock().get(&self.id)?.incarnation
    }
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        self.imports.0.lock().remove(&self.id);
    }
}
