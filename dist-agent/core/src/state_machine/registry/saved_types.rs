//! The types of a program, as its backups record them. A restore compares them with those of the new program, by the
//! rules that a starting node applies to its data directory.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Registry;
use crate::agent::versions::known_types::KnownTypes;

/// The types of the modules whose code runs in other processes.
pub trait AppTypes: Send + Sync + 'static {
    /// Describes them for a backup.
    fn text(&self) -> String;

    /// Returns each reason why these modules would misread the data of the app that has written `saved`.
    fn conflicts_with(&self, saved: &str, modules: &[String]) -> Vec<String>;
}

/// The types of the program that has written a backup. This is a stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTypes {
    /// Has the format of the file `modules` in a data directory.
    pub rust: String,
    /// The result of [`AppTypes::text`].
    pub app: Option<String>,
    /// The id of the cluster that has written the backup. It is here, because the release of forms 6 rejects unknown
    /// fields in all other places.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
}

impl Registry {
    /// Sets the types of the modules whose code runs in other processes.
    pub fn set_app_types(&mut self, types: Arc<dyn AppTypes>) {
        self.app_types = Some(types);
    }

    /// Describes the types of all modules, for a backup.
    pub fn saved_types(&self) -> SavedTypes {
        SavedTypes { rust: self.types().text(), app: self.app_types.as_ref().map(|types| types.text()), cluster: None }
    }

    /// Returns each reason why this program would misread the saved agents of these modules. An unknown module is no
    /// such reason.
    pub fn conflicts_with(&self, saved: &SavedTypes, modules: &[String]) -> Vec<String> {
        let (mut own, mut before) = (self.types(), KnownTypes::parse(&saved.rust));
        own.keep_stored(modules);
        before.keep_stored(modules);
        let of_app = self.app_types.as_ref().zip(saved.app.as_ref()).map(|(own, app)| own.conflicts_with(app, modules));
        own.conflict_with(&before).into_iter().chain(of_app.into_iter().flatten()).collect()
    }
}
