//! The data that the service must have for a user, once all effects and timers have run.

use std::{collections::VecDeque, sync::LazyLock};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::listener::Listener;
use crate::cluster::random::Random;

const IMPORTED_BYTES: usize = 1_000;
const QUESTION_BYTES: usize = 100;
const LETTERS_BYTES: usize = 1 << 20;

/// Texts are slices of these random letters, so they hardly compress, and the model need not store them.
static LETTERS: LazyLock<String> = LazyLock::new(|| {
    let mut random = Random(0);
    (0..LETTERS_BYTES).map(|_| char::from(b'a' + random.below(26) as u8)).collect()
});

/// A user, or `None` before the sign-up. While a thread holds the lock, no other thread sends requests for this user,
/// or begins a transfer to this user.
pub type Slot = Mutex<Option<User>>;

#[derive(Default)]
pub struct User {
    pub key: String,
    pub name: String,
    /// The amount and the reason of each booking. The service may have them in another order.
    pub bookings: Vec<(i64, String)>,
    pub paid_months: u64,
    pub chats: Vec<Chat>,
    pub listener: Option<Listener>,
    pub is_erased: bool,
}

#[derive(Default)]
pub struct Chat {
    pub key: String,
    /// The turns whose numbers are known.
    pub turns: Vec<Turn>,
    /// The answers that must follow. The user's next turn may overtake them.
    pub answers: VecDeque<Turn>,
    pub listener: Option<Listener>,
}

#[derive(Clone, Copy)]
pub struct Turn {
    pub kind: Kind,
    /// A random number. An answer has the id of its question.
    pub id: u64,
    pub stars: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Imported,
    Question,
    Answer,
}

impl User {
    pub fn agent(&self) -> String {
        format!("user/{}", self.key)
    }

    pub fn email_agent(&self) -> String {
        format!("email/{}@example.org", self.name)
    }

    pub fn agents(&self) -> Vec<String> {
        [self.agent(), self.email_agent()].into_iter().chain(self.chats.iter().map(Chat::agent)).collect()
    }

    pub fn listeners(&self) -> impl Iterator<Item = &Listener> {
        self.listener.iter().chain(self.chats.iter().flat_map(|chat| &chat.listener))
    }
}

impl Chat {
    pub fn agent(&self) -> String {
        format!("conversation/{}", self.key)
    }

    /// Records the turns of a command, which has replied that the chat now has `length` turns. That reply shows how many
    /// answers have arrived before the command.
    pub fn append(&mut self, turns: &[Turn], length: usize) -> Result<()> {
        let least = self.turns.len() + turns.len();
        let allowed = least..=least + self.answers.len();
        ensure!(allowed.contains(&length), "{} has {length} turns instead of {allowed:?}", self.agent());
        self.turns.extend(self.answers.drain(..length - least));
        self.turns.extend(turns);
        let questions = turns.iter().filter(|turn| turn.kind == Kind::Question);
        self.answers.extend(questions.map(|question| Turn { kind: Kind::Answer, ..*question }));
        Ok(())
    }
}

impl Turn {
    pub fn new(kind: Kind, random: &mut Random) -> Turn {
        Turn { kind, id: random.below(u64::MAX), stars: 0 }
    }

    /// Returns a word that is only in this turn, and in its question or answer.
    pub fn word(&self) -> String {
        format!("{:016x}", self.id)
    }

    pub fn text(&self) -> String {
        let letters = |bytes: usize| &LETTERS[self.id as usize % (LETTERS_BYTES - bytes)..][..bytes];
        match self.kind {
            Kind::Imported => format!("{} {}", self.word(), letters(IMPORTED_BYTES)),
            Kind::Question => format!("{} {}", self.word(), letters(QUESTION_BYTES)),
            Kind::Answer => format!("about {}", self.word()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_may_overtake_an_answer_but_no_turn_may_be_lost_or_doubled() {
        for (length, is_allowed) in [(1, false), (2, true), (3, true), (4, false)] {
            let (mut chat, question) = (Chat::default(), [Turn::new(Kind::Question, &mut Random(1))]);
            chat.append(&question, 1).unwrap();
            assert_eq!(chat.append(&question, length).is_ok(), is_allowed, "{length}");
        }
    }
}
