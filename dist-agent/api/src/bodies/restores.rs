//! The bodies for the steps before and after a restore.

requests! {
    /// `rust` and `app` come from the field `types` in the saved policy of the agents.
    CheckTypes {
        /// The modules of which agents or pending commands will be restored.
        modules: Vec<String>,
        rust: String,
        app?: String,
    }
    /// Without `quota`, `module` and `key`, all agents are selected.
    HandleRestored {
        /// Omit it to change nothing.
        change?: LetterChange,
        quota?: String, module?: String, key?: String,
        /// Selects only the letters of the restore with this `id`.
        restore_id?: u32,
        /// The field `next` of the previous answer.
        cursor?: String,
    }
}

answers! {
    /// `conflicts` has each reason why this node's program would misread the backup.
    TypeConflicts { conflicts: Vec<String> }
    /// A page may be empty although more follow.
    RestoredLetters { agents: Vec<RestoredAgent>, next: Option<String> }
    /// `letters` counts each delivery of a backlog.
    RestoredAgent { quota: String, module: String, key: String, letters: u64 }
}

/// A change of dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LetterChange {
    Send,
    Drop,
}
