//! Adds the agents and tasks of `--app` to those that are compiled into the program.

use std::sync::Arc;

use dist_agent_app::pool::{Pool, PoolConfig};
use dist_agent_app::versions::TypeRecord;
use dist_agent_app::{module, tasks};
use dist_agent_core::state_machine::registry::{Registry, RegistryBuilder};
use dist_agent_json::codec::Codecs;

/// A running app. Dropping it ends the runners. The pool itself is never dropped, because modules are static.
pub(super) struct App {
    pub(super) pool: Arc<Pool>,
}

impl App {
    /// Starts the runners, and registers the app's modules. The program's own modules must already be registered.
    pub(super) fn start(
        config: PoolConfig,
        modules: &mut RegistryBuilder,
        codecs: &mut Codecs,
    ) -> Result<Self, String> {
        let app = Self { pool: Pool::start(config)? };
        add_modules(&app.pool, modules.registry_mut(), codecs)?;
        Ok(app)
    }

    /// Registers the app's tasks as sinks.
    pub(super) fn add_tasks(&self, modules: &mut RegistryBuilder) -> Result<(), String> {
        tasks::register(&self.pool, modules.registry_mut())
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.pool.close();
    }
}

/// Registers each agent type of an app as a module, together with its codec.
pub(super) fn add_modules(pool: &Arc<Pool>, registry: &mut Registry, codecs: &mut Codecs) -> Result<(), String> {
    // An app never replaces a built-in module, because the cluster may already have agents of that module.
    if let Some(class) = pool.manifest().modules.iter().find(|class| registry.module(&class.name).is_some()) {
        let (name, taken) = (&class.name, codecs.names().join(", "));
        return Err(format!(
            "the app has an agent type named {name:?}, but the node has its own modules {taken}: choose another \
             name, such as \"my_{name}\""
        ));
    }
    registry.set_app_types(Arc::new(TypeRecord::of(pool.manifest())?));
    registry.add_program(pool.manifest().program.as_bytes());
    let has_tasks = !pool.manifest().tasks.is_empty();
    for added in module::modules(pool, Arc::new(codecs.clone()))? {
        added.register(registry).map_err(|error| error.to_string())?;
        codecs.insert_app(added, has_tasks);
    }
    Ok(())
}
