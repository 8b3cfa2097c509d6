//! Lessons: guided runs on real clusters.
//!
//! A [`Lesson`] is a TOML file with words, commands of this program, and questions. The built-in ones are in
//! `lessons/`; `docs/tutorials/lessons.md` describes the format for those who want to write their own. A [`LessonRun`] runs a
//! lesson on clusters that exist only for it. The terminal (`learn`) and the web UI use the same type.
//!
//! # Invariants
//!
//! 1. The commands of a lesson reach only its own clusters, and only commands that such a lesson needs are allowed. So a
//!    file from elsewhere can do no harm.
//! 2. An answer is compared with what happened. Either it is read from the cluster, or the lesson's commands refute the
//!    other choices, and the lesson fails unless they behave as it says. Built-in lessons refute every wrong choice.
//! 3. The clusters of a lesson end with its [`LessonRun`], even if the process is killed.

mod answers;
mod command;
mod condition;
mod lesson;
mod liar;
mod run;
#[cfg(test)]
mod tests;

pub use answers::{judge, letters};
pub use command::LessonCommand;
pub use lesson::{Lesson, LessonStep, Question, built_in};
pub use run::{LessonRun, Ran};
