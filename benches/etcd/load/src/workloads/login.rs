//! Logins with the right password.

use anyhow::{Context, Result, ensure};

use crate::load::Load;
use crate::report::Report;

pub(crate) async fn login(load: &Load) -> Result<Report> {
    let user = load.options.user.as_ref().context("this workload needs --user")?;
    load.measure(async |call| {
        let answer =
            call.client.auth_client().authenticate(user.clone(), load.options.password.clone()).await?;
        ensure!(!answer.token().is_empty(), "a login has returned no token");
        Ok(())
    })
    .await
}
