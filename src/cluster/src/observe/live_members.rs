//! Asks the nodes of a cluster which members need certificates.

use std::collections::BTreeSet;
use std::path::Path;

use consensusctl_core::NodeId;
use consensusctl_telemetry::ConfigurationReport;

use crate::config::{ClusterConfig, MemberConfig};
use crate::pki::certificates::adopt_revocations;
use crate::{Access, Error, Result, StatusCollector, node_list};

/// Updates the members in `config` to those that the running nodes report, and returns any warnings. The configuration
/// `file` is not changed.
///
/// The result decides who is sent a new private key and certificate, possibly after a node was compromised. So under
/// any protocol, a member is added or removed only if a majority of the nodes in `file` agree.
///
/// # Errors
/// Fails if no majority agrees, and either `is_required` is set or a node reports a member that is not in `file`.
pub async fn follow_live_members(
    config: &mut ClusterConfig,
    file: &Path,
    is_required: bool,
) -> Result<Vec<String>> {
    // Without usable certificates, no node can be asked, and new ones are needed all the more.
    let access = Access::of(config, file.parent().unwrap_or(Path::new(""))).unwrap_or_default();
    let answers = StatusCollector::new(access).ask_all(&(&*config).into(), false).await;
    adopt_revocations(file.parent().unwrap_or(Path::new("")), answers.values().flatten())?;
    let reports: Vec<_> = answers.into_values().flatten().map(|report| report.configuration).collect();
    if is_required && agreed_members(config, &reports).is_none() {
        return Err(Error::failed("too few nodes confirm the members, and one that is left out would be cut off; nothing was changed")
            .hint("start all nodes first, or see --offline"));
    }
    follow_majority(config, &reports, &file.display().to_string())
}

fn agreed_members<'a>(
    config: &ClusterConfig,
    reports: &'a [ConfigurationReport],
) -> Option<&'a ConfigurationReport> {
    reports.iter().find(|one| 2 * reports.iter().filter(|other| other == one).count() > config.members.len())
}

fn follow_majority(
    config: &mut ClusterConfig,
    reports: &[ConfigurationReport],
    file: &str,
) -> Result<Vec<String>> {
    let agreed = agreed_members(config, reports);
    let reported = reports.iter().flat_map(|report| &report.members).map(|member| member.id);
    let lacking: BTreeSet<NodeId> = reported.filter(|id| config.member(*id).is_none()).collect();
    let Some(agreed) = agreed else {
        if lacking.is_empty() {
            return Ok(vec![format!("too few nodes confirm the members, so {file} must list all of them")]);
        }
        let message = format!(
            "{file} may lack {}, but too few nodes confirm that; nothing was changed",
            node_list(&lacking)
        );
        return Err(Error::failed(message).hint("start the other nodes, or use the newest copy of the file"));
    };
    let removed = config.members.extract_if(.., |member| agreed.removed.contains(&member.id));
    let mut warnings: Vec<_> =
        removed.map(|it| format!("node {} was removed, and gets no certificate", it.id)).collect();
    for id in lacking {
        warnings.push(match agreed.get(id) {
            Some(member) => {
                config.members.push(MemberConfig::new(id, &member.address));
                format!("{file} lacks node {id} at {}, which gets a certificate, too", member.address)
            }
            None => format!("only a minority takes node {id} for a member, so it gets no certificate"),
        });
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use consensusctl_telemetry::MemberReport;

    use super::*;

    #[test]
    fn only_a_majority_changes_who_gets_a_certificate() {
        let report = |ids: [u64; 5], removed: &[u64]| ConfigurationReport {
            members: ids.map(|id| MemberReport { id: NodeId(id), ..MemberReport::default() }).into(),
            removed: removed.iter().copied().map(NodeId).collect(),
            ..ConfigurationReport::default()
        };
        let recipients = |old: usize, new: usize| {
            let reports =
                [vec![report([1, 2, 3, 4, 5], &[]); old], vec![report([2, 3, 4, 5, 9], &[1]); new]].concat();
            let mut config = ClusterConfig::defaults(consensusctl_protocols::raft());
            follow_majority(&mut config, &reports, "").ok()?;
            Some(config.members.iter().map(|member| member.id.0).collect::<Vec<_>>())
        };
        assert_eq!(recipients(3, 2), Some(vec![1, 2, 3, 4, 5]));
        assert_eq!(recipients(2, 3), Some(vec![2, 3, 4, 5, 9]));
        assert_eq!(recipients(2, 2), None);
        assert_eq!(recipients(0, 0), Some(vec![1, 2, 3, 4, 5]));
    }
}
