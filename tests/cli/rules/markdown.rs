//! Reads the headings, tables and prose of Markdown pages.

/// The part of a page between one heading and the next heading of any level.
pub(super) struct Section {
    /// The last heading of the second level, which may be the section's own heading.
    pub(super) chapter: String,
    pub(super) heading: String,
    /// The cells of each table row, without the tables' headers.
    pub(super) rows: Vec<Vec<String>>,
    /// The paragraphs outside the tables, each in one line.
    ///
    /// A paragraph that ends with a colon belongs to the list or the table that follows.
    pub(super) paragraphs: Vec<String>,
}

/// Splits a page into sections. All texts in the result are [`plain`].
pub(super) fn sections(page: &str) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut chapter = String::new();
    for text in page.split("\n#") {
        let (first_line, body) = text.split_once('\n').unwrap_or((text, ""));
        let heading = plain(first_line.trim_start_matches('#'));
        // The split has removed one `#`.
        if first_line.starts_with("# ") {
            chapter.clone_from(&heading);
        }
        let body = body.replace(":\n\n", ":\n");
        let is_prose = |block: &&str| !block.trim().is_empty() && !block.contains("\n|-");
        let paragraphs = body.split("\n\n").filter(is_prose).map(plain).collect();
        let mut section = Section { chapter: chapter.clone(), heading, rows: Vec::new(), paragraphs };
        for line in body.lines() {
            if line.starts_with("|-") {
                section.rows.pop(); // The previous line was a header.
            } else if line.starts_with('|') {
                section.rows.push(line.trim_matches('|').split('|').map(plain).collect());
            }
        }
        sections.push(section);
    }
    sections
}

/// Replaces each link by its text, and each run of white space by one space.
pub(super) fn plain(text: &str) -> String {
    let mut parts = text.split("](");
    let mut unlinked = parts.next().unwrap().to_owned();
    unlinked.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, after_target)| after_target)));
    unlinked.replace(['[', ']'], "").split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The parts of a text that are in backquotes.
pub(super) fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}
