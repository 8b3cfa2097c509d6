//! Clusters with Byzantine replicas.

mod byzantine;
mod evidence;
mod gateway;
mod kv;
mod turns;
