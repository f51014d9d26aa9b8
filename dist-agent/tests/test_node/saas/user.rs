//! A user, with credits, chats and mails.

#[dist_agent::agent("user", tells = News)]
pub mod agent {
    use super::super::{Conversation, Email};
    use dist_agent::{Context, List, LogTime, Map};
    use std::time::Duration;

    const WEEK: Duration = Duration::from_secs(7 * 86_400);

    #[derive(Default)]
    pub struct User {
        email: String,
        name: String,
        balance: i64,
        bookings: List<Booking>,
        /// The chat with the latest answer is the last one.
        chats: List<Chat>,
        /// The number in `chats` for each chat's key.
        chat_numbers: Map<String, u64>,
    }

    pub struct Booking {
        pub at: LogTime,
        pub amount: i64,
        pub reason: String,
    }

    pub struct Chat {
        pub key: String,
        pub title: String,
        pub at: LogTime,
    }

    pub enum News {
        Balance(i64),
        Chat(String),
    }

    impl User {
        #[internal]
        pub fn create(cx: &mut Context<Self>, email: String, name: String) -> Self {
            cx.timer("trial").after(2 * WEEK).mail("trial".into());
            cx.timer("digest").declared().every(WEEK).mail("digest".into());
            Self { email, name, ..Self::default() }
        }

        /// Adds or takes credits, and returns the balance.
        pub fn book(&mut self, cx: &mut Context<Self>, amount: i64, reason: String) -> Result<i64, String> {
            self.balance = self.balance.checked_add(amount).filter(|left| *left >= 0).ok_or("too few credits")?;
            self.bookings.push(Booking { at: cx.now(), amount, reason });
            cx.tell(News::Balance(self.balance));
            Ok(self.balance)
        }

        /// Gives credits to another user, and returns the balance. If that user does not exist, they are refunded.
        pub fn transfer(&mut self, cx: &mut Context<Self>, to: String, amount: u32) -> Result<i64, String> {
            let credit = cx.to::<User>(&to).book(amount.into(), format!("from {}", cx.id().key()));
            credit.or_else(|me| me.credit(amount.into(), format!("refund from {to}")));
            // An `Err` also discards the call above.
            self.book(cx, -i64::from(amount), format!("to {to}"))
        }

        /// Returns the key of a new conversation, which exists a moment later.
        pub fn new_chat(&mut self, cx: &mut Context<Self>, title: String) -> String {
            let key = format!("{}-{}", cx.id().key(), self.chats.next_number());
            cx.to::<Conversation>(&key).open(cx.id().key().into());
            self.chat_numbers.put(key.clone(), self.chats.push(Chat { key: key.clone(), title, at: cx.now() }));
            key
        }

        /// Deletes the chats, and then the user. One command can make only a limited number of calls, so a timer
        /// repeats this method until no chat is left.
        pub fn delete(&mut self, cx: &mut Context<Self>) {
            for chat in std::iter::from_fn(|| self.chats.pop_first()).take(500) {
                cx.to::<Conversation>(&chat.key).delete();
            }
            cx.timer("delete").after(Duration::from_secs(1)).delete_more();
            if self.chats.is_empty() {
                cx.to::<Email>(&self.email).release();
                cx.end();
            }
        }

        #[internal]
        pub fn delete_more(&mut self, cx: &mut Context<Self>) {
            self.delete(cx);
        }

        #[internal]
        pub fn credit(&mut self, cx: &mut Context<Self>, amount: i64, reason: String) -> Result<i64, String> {
            self.book(cx, amount, reason)
        }

        /// Returns the number of credits.
        pub fn balance(&self) -> i64 {
            self.balance
        }

        /// Returns 20 bookings, the newest first. For the next page, pass the last number.
        pub fn statement(&self, before: Option<u64>) -> Vec<(u64, Booking)> {
            self.bookings.newest(before, 20)
        }

        /// Returns 20 chats, the most recently used first. For the next page, pass the last number.
        pub fn chats(&self, before: Option<u64>) -> Vec<(u64, Chat)> {
            self.chats.newest(before, 20)
        }

        /// Takes a credit if the user has one, and moves the chat to the top.
        #[internal]
        pub fn answered_in(&mut self, cx: &mut Context<Self>, key: String) {
            let _ = self.book(cx, -1, format!("answer in {key}"));
            let Some(chat) = self.chat_numbers.get(&key).and_then(|number| self.chats.remove(number)) else { return };
            self.chat_numbers.put(key.clone(), self.chats.push(Chat { at: cx.now(), ..chat }));
            cx.tell(News::Chat(key));
        }

        #[internal]
        pub fn mail(&mut self, cx: &mut Context<Self>, template: String) {
            cx.deliver("mail", template);
        }
    }
}
