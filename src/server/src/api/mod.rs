//! What all layers know about the API.

pub(crate) mod errors;
pub(crate) mod settings;
pub(crate) mod version;
