use std::collections::VecDeque;

use consensusctl_embed::{Migration, StateMachine};
use serde::{Deserialize, Serialize};

use crate::v1::{self, Query, Reply};

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Queue {
    urgent: VecDeque<String>,
    normal: VecDeque<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    Push(String),
    PushUrgent(String),
    Pop,
}

impl StateMachine for Queue {
    const VERSION: u32 = 2;

    type Command = Command;
    type Query = Query;
    type Reply = Reply;

    fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::Push(item) => self.normal.push_back(item),
            Command::PushUrgent(item) => self.urgent.push_back(item),
            Command::Pop => return Reply::Item(self.urgent.pop_front().or_else(|| self.normal.pop_front())),
        }
        self.query(Query::Length)
    }

    fn query(&self, Query::Length: Query) -> Reply {
        Reply::Length(self.urgent.len() + self.normal.len())
    }

    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(|old: v1::Queue| Self { urgent: VecDeque::new(), normal: old.items }))
    }
}
