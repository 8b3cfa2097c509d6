use std::collections::VecDeque;

use consensusctl_embed::StateMachine;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Queue {
    pub items: VecDeque<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    Push(String),
    Pop,
}

#[derive(Serialize, Deserialize)]
pub enum Query {
    Length,
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    Length(usize),
    Item(Option<String>),
}

impl StateMachine for Queue {
    type Command = Command;
    type Query = Query;
    type Reply = Reply;

    fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::Push(item) => {
                self.items.push_back(item);
                Reply::Length(self.items.len())
            }
            Command::Pop => Reply::Item(self.items.pop_front()),
        }
    }

    fn query(&self, Query::Length: Query) -> Reply {
        Reply::Length(self.items.len())
    }
}
