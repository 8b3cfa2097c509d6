//! The simulated cluster of a lesson as a table, with the ends of the logs side by side.

use std::collections::BTreeMap;

use consensusctl_core::Vocabulary;
use consensusctl_core::machine::OperationPurpose;
use consensusctl_playground::lessons;
use consensusctl_telemetry::Standing;
use consensusctl_telemetry::scene::{SceneNode, SlotView};

use crate::{Page, Span, Tone};

/// How many entries at the end of a log are shown.
const SHOWN_SLOTS: usize = 4;

/// Draws the cluster at the end of a lesson's page. `labels` are the lesson's labels of log entries.
pub(super) fn draw(page: &lessons::Page, words: Vocabulary, labels: &BTreeMap<String, String>) -> Page {
    let row = |node: &SceneNode| {
        let seen = page.last_seen.iter().find(|seen| seen.id == node.id).unwrap_or(node);
        vec![
            Span::plain(&node.id.to_string()),
            role_of(node, words, page.scene.convicted.contains_key(&node.id)),
            Span::plain(seen.epoch.as_deref().unwrap_or_default()),
            Span::plain(&log_of(seen, labels)),
        ]
    };
    let log_title = format!("log as index/{} (in brackets: not committed)", words.epoch);
    let header = ["node", "role", words.epoch, &log_title];
    let mut drawn = Page::default();
    drawn.table(&header, page.scene.nodes.iter().map(row).collect(), Some(super::MAX_COLUMNS));
    drawn
}

fn role_of(node: &SceneNode, words: Vocabulary, is_convicted: bool) -> Span {
    let Some(status) = &node.status else { return Span::new(node.state, Tone::Bad) };
    let role = match node.member_role {
        Some(Standing::NotAMember) => "no member",
        _ if status.abstains => "learner",
        _ => words.role(status.role),
    };
    let fault = match (&node.attack, &node.disk) {
        _ if is_convicted => "convicted",
        (Some(_), _) => "lies",
        (None, Some(_)) => "faulty disk",
        (None, None) => return Span::plain(role),
    };
    Span::new(&format!("{role}, {fault}"), Tone::Warning)
}

/// The end of a node's log without housekeeping, such as `1/1 no-op, (2/3 X: colour=green)`. Each slot begins with its
/// index and its epoch.
fn log_of(node: &SceneNode, labels: &BTreeMap<String, String>) -> String {
    let committed = node.status.as_ref().map_or(0, |status| status.committed);
    let describe = |slot: &SlotView| {
        let content = &slot.content;
        let label = labels.get(&content.text).map_or_default(|label| format!("{label}: "));
        let epoch = slot.epoch.as_ref().map_or_default(|epoch| format!("/{epoch}"));
        let text =
            format!("{}{epoch} {label}{}", slot.index, content.short.as_ref().unwrap_or(&content.text));
        if slot.index <= committed { text } else { format!("({})", text.trim_end()) }
    };
    let slots = node.log.iter().flat_map(|log| &log.slots);
    let shown: Vec<String> =
        slots.filter(|slot| slot.content.purpose != OperationPurpose::Housekeeping).map(describe).collect();
    let hidden = shown.len().saturating_sub(SHOWN_SLOTS);
    let ellipsis = if hidden > 0 { "… " } else { "" };
    format!("{ellipsis}{}", shown[hidden..].join(", "))
}
