//! [`FileChange`]: a write to a file that is not durable yet.

/// A change to a file's content that is not durable yet.
#[derive(Clone, Debug)]
pub(super) enum FileChange {
    Write(u64, Vec<u8>),
    SetLen(u64),
}

impl FileChange {
    pub(super) fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write(offset, data) => write_into(content, *offset, data),
            Self::SetLen(bytes) => content.resize(*bytes as usize, 0),
        }
    }

    /// The file's length after the change.
    pub(super) fn length_after(&self, length: usize) -> usize {
        match self {
            Self::Write(offset, data) => length.max(*offset as usize + data.len()),
            Self::SetLen(bytes) => *bytes as usize,
        }
    }
}

fn write_into(content: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = offset as usize;
    content.resize(content.len().max(start), 0);
    let (over, beyond) = data.split_at(data.len().min(content.len() - start));
    content[start..start + over.len()].copy_from_slice(over);
    content.extend_from_slice(beyond);
}
