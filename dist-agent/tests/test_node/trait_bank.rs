//! Transfers between accounts. An account debits itself, and credits the other account by an effect. The effect runs
//! exactly once, even if nodes fail, or if the cluster is restored from a backup that was taken during the transfer.
//! A closed account refuses credits. The money then stays with its sender as a dead letter, until an operator acts.
//!
//! Earlier releases have the same agent, so tests can upgrade from them.

use std::process::ExitCode;

use dist_agent::{Agent, AgentId, Effect, Node, Outcome, messages, versions};

messages! {
    pub(crate) struct Account { cents: u64, #[since(2)] is_closed: bool }
    pub(crate) enum AccountCommand {
        Credit(u32),
        Transfer { to: String, cents: u32 },
        #[since(2)] Close,
        #[since(2)] Reopen,
    }
}

impl Agent for Account {
    versions!();
    const MODULE: &'static str = "account";
    type Command = AccountCommand;
    type Reply = bool;
    type Query = ();
    type Answer = u64;

    /// Replies `false` if the account has too little money, or is closed for credits.
    fn handle_command(id: &AgentId, state: Option<&Self>, command: AccountCommand) -> Outcome<Self, bool> {
        let (balance, is_closed) = state.map_or((0, false), |account| (account.cents, account.is_closed));
        match command {
            AccountCommand::Close => Outcome::set(Self { cents: balance, is_closed: true }, true),
            AccountCommand::Reopen => Outcome::set(Self { cents: balance, is_closed: false }, true),
            AccountCommand::Credit(_) if is_closed => Outcome::refuse(false),
            AccountCommand::Credit(cents) => Outcome::set(Self { cents: balance + u64::from(cents), is_closed }, true),
            AccountCommand::Transfer { to, cents } => {
                let Some(left) = balance.checked_sub(cents.into()) else { return Outcome::refuse(false) };
                let credit = Effect::command::<Self>(id.quota(), &to, &AccountCommand::Credit(cents));
                Outcome::set(Self { cents: left, is_closed }, true).effect(credit)
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
        self.cents
    }
}

pub fn main() -> ExitCode {
    Node::builder().agent::<Account>().main()
}
