//! What is known about a history's operations before any order is tried. The passes and the search build on this
//! knowledge.

pub(crate) mod knowledge;
pub(crate) mod leases;
pub(crate) mod run;
