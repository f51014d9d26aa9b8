//! Transfers between accounts. An account debits itself, and credits the other account by an effect. The effect runs
//! exactly once, even if nodes fail, or if the cluster is restored from a backup that was taken during the transfer.
//!
//! ```text
//! cargo run -p dist-agent --features node --example bank -- dev
//! curl -d '{"credit": 100}' localhost:8101/v1/agents/default/account/ann/command
//! curl -d '{"transfer": {"to": "bob", "cents": 30}}' localhost:8101/v1/agents/default/account/ann/command
//! curl -d 'null' localhost:8101/v1/agents/default/account/bob/query
//! ```

use std::process::ExitCode;

use dist_agent::{Agent, AgentId, Effect, Node, Outcome, messages, versions};

messages! {
    struct Account { cents: u64 }
    enum AccountCommand { Credit(u32), Transfer { to: String, cents: u32 } }
}

impl Agent for Account {
    versions!();
    const MODULE: &'static str = "account";
    type Command = AccountCommand;
    type Reply = bool;
    type Query = ();
    type Answer = u64;

    /// Replies `false` if the account has too little money.
    fn handle_command(id: &AgentId, state: Option<&Self>, command: AccountCommand) -> Outcome<Self, bool> {
        let balance = state.map_or(0, |account| account.cents);
        match command {
            AccountCommand::Credit(cents) => Outcome::set(Self { cents: balance + u64::from(cents) }, true),
            AccountCommand::Transfer { to, cents } => {
                let Some(left) = balance.checked_sub(cents.into()) else { return Outcome::refuse(false) };
                let credit = Effect::command::<Self>(id.quota(), &to, &AccountCommand::Credit(cents));
                Outcome::set(Self { cents: left }, true).effect(credit)
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.cents
    }
}

fn main() -> ExitCode {
    Node::builder().agent::<Account>().main()
}
