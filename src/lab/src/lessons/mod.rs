//! Lessons: guided runs on a real cluster.
//!
//! A [`Lesson`] is a TOML file with words, commands of this program, and questions. The built-in ones are in
//! `lessons/`; `docs/lessons.md` describes the format for those who want to write their own. A [`LessonRun`] runs a
//! lesson on a cluster that exists only for it. The terminal (`learn`) and the web UI use the same type.
//!
//! # Invariants
//!
//! 1. The commands of a lesson reach only its own cluster, and only commands that such a lesson needs are allowed. So a
//!    file from elsewhere can do no harm.
//! 2. A question is compared with what happened: if the answer depends on the run, it is read from the cluster.

mod answers;
mod lesson;
mod run;

pub use answers::{judge, letters};
pub use lesson::{Answer, Lesson, Question, Step, built_in};
pub use run::{LessonRun, Ran};
