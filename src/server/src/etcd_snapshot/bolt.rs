//! The file format of bbolt, etcd's database: named *buckets*, each a B+tree of keys and values.
//!
//! A file consists of pages. The first two are *meta pages*, which name the root of a tree whose values are the roots of
//! the buckets. All numbers are little-endian.
//!
//! | part | bytes | fields |
//! |---|---|---|
//! | page header | 16 | id (8), kind (2), number of elements (2), further pages that the page covers (4) |
//! | branch element | 16 | offset of the key from the element (4), length of the key (4), child page (8) |
//! | leaf element | 16 | flags (4), offset of the key from the element (4), length of the key (4), length of the value (4) |
//! | bucket | 16 | root page (8), sequence (8); if the root is 0, the bucket's only page follows |
//! | meta | 64 | magic, version, page size, flags (4 each), bucket (16), free list, pages in use, transaction, checksum (8 each) |
//!
//! The libraries for this format map the file into memory and trust its contents. A snapshot comes from outside, so
//! this module has a reader that checks every offset, and whose work is bounded by the size of the file.

use std::hash::Hasher as _;
use std::io::{self, Read, Seek, SeekFrom, Write};

use bytes::{Buf as _, BufMut as _, Bytes};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// The size of a meta page's content, including the checksum at its end.
const META_BYTES: usize = 64;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 0x01;

/// The page size of the files that are written here.
const PAGE_BYTES: usize = 4096;
/// The page sizes that are accepted. bbolt uses the page size of the machine that has created the file.
const PAGE_SIZES: std::ops::RangeInclusive<u64> = 1024..=65_536;
/// The page that holds the empty list of free pages. Data begins on the next page.
const FREE_LIST_PAGE: u64 = 2;

/// How large a leaf may grow, unless it has a single element. With several pages, little space is lost to rounding.
const LEAF_BYTES: usize = 4 * PAGE_BYTES;
/// The most children of a branch. As many of etcd's revisions fit into one page.
const FAN_OUT: usize = 100;

/// Whether a file that begins with `head` is a bbolt database.
pub(super) fn has_magic(head: &[u8]) -> bool {
    head.get(HEADER_BYTES..).is_some_and(|rest| rest.starts_with(&MAGIC.to_le_bytes()))
}

fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(bytes);
    hasher.finish()
}

/// The error for a file whose content is not valid.
pub(super) fn damaged(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("it is damaged: {what}"))
}

/// What a meta page says about the file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Meta {
    page_bytes: u64,
    root: u64,
    /// The number of pages in use.
    pages: u64,
    transaction: u64,
}

impl Meta {
    /// The size of the pages in use, in bytes.
    pub(super) fn file_bytes(&self) -> u64 {
        self.pages.saturating_mul(self.page_bytes)
    }

    /// Reads the meta page at `offset`. Returns `None` if the page is not valid.
    fn read(file: &mut (impl Read + Seek), offset: u64) -> Option<Self> {
        let mut bytes = [0; META_BYTES];
        file.seek(SeekFrom::Start(offset + HEADER_BYTES as u64)).ok()?;
        file.read_exact(&mut bytes).ok()?;
        let mut fields = &bytes[..];
        let is_known = fields.get_u32_le() == MAGIC && fields.get_u32_le() == VERSION;
        let page_bytes = fields.get_u32_le().into();
        let _flags = fields.get_u32_le();
        let root = fields.get_u64_le();
        let _sequence = fields.get_u64_le();
        let _free_list = fields.get_u64_le();
        let pages = fields.get_u64_le();
        let transaction = fields.get_u64_le();
        let is_intact = fields.get_u64_le() == checksum(&bytes[..META_BYTES - size_of::<u64>()]);
        (is_known && is_intact && PAGE_SIZES.contains(&page_bytes)).then_some(Self {
            page_bytes,
            root,
            pages,
            transaction,
        })
    }

    fn encode(&self, transaction: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(META_BYTES);
        for field in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
            bytes.put_u32_le(field);
        }
        for field in [self.root, 0, FREE_LIST_PAGE, self.pages, transaction] {
            bytes.put_u64_le(field);
        }
        bytes.put_u64_le(checksum(&bytes));
        bytes
    }
}

/// The root of a tree.
#[derive(Clone, Debug)]
pub(super) enum Bucket {
    /// The id of the root page.
    Page(u64),
    /// The only page of a small bucket, which is stored in its parent.
    Inline(Bytes),
}

/// Receives each key of a bucket with its value.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> io::Result<()>;

/// Reads a database. Each bucket can be read once.
pub(super) struct Reader<F> {
    file: F,
    meta: Meta,
    /// How many pages may still be read. A sound file refers to each page once, so this limit stops cycles.
    budget: u64,
}

impl<F: Read + Seek> Reader<F> {
    /// Opens the database in the first `bytes` bytes of `file`.
    pub(super) fn open(mut file: F, bytes: u64) -> io::Result<Self> {
        let first = Meta::read(&mut file, 0).ok_or_else(|| damaged("its first page is not valid"))?;
        // bbolt would go back to the other meta page, and so to an earlier state.
        let second =
            Meta::read(&mut file, first.page_bytes).ok_or_else(|| damaged("its second page is not valid"))?;
        let meta = if second.transaction > first.transaction { second } else { first };
        if meta.file_bytes() > bytes {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it is incomplete"));
        }
        Ok(Self { file, meta, budget: meta.pages })
    }

    /// The names and the roots of all buckets.
    pub(super) fn buckets(&mut self) -> io::Result<Vec<(Bytes, Bucket)>> {
        let mut buckets = Vec::new();
        self.read(Bucket::Page(self.meta.root), &mut |name, mut value| {
            let root = value.try_get_u64_le().ok().filter(|_| value.try_get_u64_le().is_ok());
            let root = root.ok_or_else(|| damaged("a bucket has no root"))?;
            buckets.push((name, if root == 0 { Bucket::Inline(value) } else { Bucket::Page(root) }));
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Calls `visit` for each key of `bucket`, in ascending order.
    pub(super) fn read(&mut self, bucket: Bucket, visit: Visitor<'_>) -> io::Result<()> {
        let mut unread = vec![bucket];
        let mut last_key = Bytes::new();
        while let Some(next) = unread.pop() {
            let page = match next {
                Bucket::Page(id) => self.page(id)?,
                Bucket::Inline(page) => page,
            };
            let (kind, elements) = elements_of(&page).ok_or_else(|| damaged("a page is too short"))?;
            match kind {
                BRANCH => unread.extend(elements.iter().rev().map(child_of)),
                LEAF => {
                    for (key, value) in
                        entries_of(&page, elements).ok_or_else(|| damaged("a key is outside its page"))?
                    {
                        if key <= last_key {
                            return Err(damaged("its keys are out of order"));
                        }
                        last_key = key.clone();
                        visit(key, value)?;
                    }
                }
                _ => return Err(damaged("a tree contains a page of another kind")),
            }
        }
        Ok(())
    }

    /// Reads a page, together with the further pages that it covers.
    fn page(&mut self, id: u64) -> io::Result<Bytes> {
        let Meta { page_bytes, pages, .. } = self.meta;
        if id >= pages {
            return Err(damaged("a page is outside the file"));
        }
        let mut page = vec![0; HEADER_BYTES];
        self.file.seek(SeekFrom::Start(id * page_bytes))?;
        self.file.read_exact(&mut page)?;
        let mut header = &page[..];
        let own_id = header.get_u64_le();
        let _kind_and_count = header.get_u32_le();
        let covered = u64::from(header.get_u32_le()) + 1;
        if own_id != id || covered > self.budget.min(pages - id) {
            return Err(damaged(format_args!("page {id} is misplaced, or is used twice")));
        }
        self.budget -= covered;
        page.resize((covered * page_bytes) as usize, 0);
        self.file.read_exact(&mut page[HEADER_BYTES..])?;
        Ok(page.into())
    }
}

type Element = [u8; ELEMENT_BYTES];

/// The kind and the elements of a page; `None` if the page is too short for them.
fn elements_of(page: &[u8]) -> Option<(u16, &[Element])> {
    let (mut header, rest) = page.split_at_checked(HEADER_BYTES)?;
    let _id = header.get_u64_le();
    let kind = header.get_u16_le();
    let count = header.get_u16_le();
    Some((kind, rest.as_chunks().0.get(..count.into())?))
}

fn child_of(element: &Element) -> Bucket {
    let mut fields = &element[..];
    let _key = fields.get_u64_le();
    Bucket::Page(fields.get_u64_le())
}

/// The keys and values of a leaf; `None` if any of them is outside the page, or overlaps another.
fn entries_of(page: &Bytes, elements: &[Element]) -> Option<Vec<(Bytes, Bytes)>> {
    let mut entries = Vec::with_capacity(elements.len());
    let mut end = 0;
    for (number, element) in elements.iter().enumerate() {
        let mut fields = &element[..];
        let _flags = fields.get_u32_le();
        let key_at = (HEADER_BYTES + number * ELEMENT_BYTES).checked_add(fields.get_u32_le() as usize)?;
        let value_at = key_at.checked_add(fields.get_u32_le() as usize)?;
        if key_at < end {
            return None;
        }
        end = value_at.checked_add(fields.get_u32_le() as usize).filter(|end| *end <= page.len())?;
        entries.push((page.slice(key_at..value_at), page.slice(value_at..end)));
    }
    Some(entries)
}

/// A key with its value, to be written.
pub(super) type Entry = (Vec<u8>, Vec<u8>);

/// Writes a database from front to back.
///
/// The first page depends on all others. So a database is written twice: once to learn its [`Meta`], and once with it.
pub(super) struct Writer<'a> {
    output: &'a mut dyn Write,
    next_page: u64,
    buckets: Vec<Entry>,
}

impl<'a> Writer<'a> {
    /// Begins a database whose first run has ended with `meta`.
    pub(super) fn new(output: &'a mut dyn Write, meta: Meta) -> io::Result<Self> {
        let mut writer = Self { output, next_page: 0, buckets: Vec::new() };
        for transaction in [0, 1] {
            writer.page(META, 0, &meta.encode(transaction))?;
        }
        writer.page(FREE_LIST, 0, &[])?;
        Ok(writer)
    }

    /// Writes a bucket. The keys of `entries` must be in ascending order.
    pub(super) fn bucket(&mut self, name: &str, entries: &mut dyn Iterator<Item = Entry>) -> io::Result<()> {
        let mut bucket = self.tree(entries, 0)?.to_le_bytes().to_vec();
        bucket.resize(BUCKET_BYTES, 0);
        self.buckets.push((name.into(), bucket));
        Ok(())
    }

    /// Ends the database, and returns what its meta pages must say.
    pub(super) fn finish(mut self) -> io::Result<Meta> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        let root = self.tree(&mut buckets.into_iter(), IS_BUCKET)?;
        Ok(Meta { page_bytes: PAGE_BYTES as u64, root, pages: self.next_page, transaction: 1 })
    }

    /// Writes a tree from its leaves up, and returns its root page.
    fn tree(&mut self, entries: &mut dyn Iterator<Item = Entry>, flags: u32) -> io::Result<u64> {
        let mut level = Vec::new();
        let mut leaf = Vec::new();
        let mut leaf_bytes = HEADER_BYTES;
        for (key, value) in entries {
            let bytes = ELEMENT_BYTES + key.len() + value.len();
            if !leaf.is_empty() && leaf_bytes + bytes > LEAF_BYTES {
                level.push(self.leaf(&std::mem::take(&mut leaf), flags)?);
                leaf_bytes = HEADER_BYTES;
            }
            leaf_bytes += bytes;
            leaf.push((key, value));
        }
        level.push(self.leaf(&leaf, flags)?);
        while level.len() > 1 {
            // bbolt needs at least two children in each branch, so the children are divided evenly.
            let branches = level.len().div_ceil(FAN_OUT);
            let boundary = |branch| branch * level.len() / branches;
            let children = (0..branches).map(|branch| &level[boundary(branch)..boundary(branch + 1)]);
            level = children.map(|children| self.branch(children)).collect::<io::Result<_>>()?;
        }
        Ok(level[0].page)
    }

    fn leaf(&mut self, entries: &[Entry], flags: u32) -> io::Result<Child> {
        let mut content = Vec::new();
        let mut key_at = entries.len() * ELEMENT_BYTES;
        for (key, value) in entries {
            for field in [flags, (key_at - content.len()) as u32, key.len() as u32, value.len() as u32] {
                content.put_u32_le(field);
            }
            key_at += key.len() + value.len();
        }
        for (key, value) in entries {
            content.put_slice(key);
            content.put_slice(value);
        }
        let first_key = entries.first().map_or_default(|(key, _)| key.clone());
        Ok(Child { first_key, page: self.page(LEAF, entries.len(), &content)? })
    }

    fn branch(&mut self, children: &[Child]) -> io::Result<Child> {
        let mut content = Vec::new();
        let mut key_at = children.len() * ELEMENT_BYTES;
        for Child { first_key, page } in children {
            content.put_u32_le((key_at - content.len()) as u32);
            content.put_u32_le(first_key.len() as u32);
            content.put_u64_le(*page);
            key_at += first_key.len();
        }
        for child in children {
            content.put_slice(&child.first_key);
        }
        Ok(Child {
            first_key: children[0].first_key.clone(),
            page: self.page(BRANCH, children.len(), &content)?,
        })
    }

    /// Writes a page with `count` elements, and returns its id.
    fn page(&mut self, kind: u16, count: usize, content: &[u8]) -> io::Result<u64> {
        let id = self.next_page;
        let covered = (HEADER_BYTES + content.len()).div_ceil(PAGE_BYTES);
        let mut page = Vec::with_capacity(covered * PAGE_BYTES);
        page.put_u64_le(id);
        page.put_u16_le(kind);
        page.put_u16_le(count as u16);
        page.put_u32_le(covered as u32 - 1);
        page.put_slice(content);
        page.resize(covered * PAGE_BYTES, 0);
        self.output.write_all(&page)?;
        self.next_page += covered as u64;
        Ok(id)
    }
}

/// A page that was written, as its parent refers to it.
struct Child {
    first_key: Vec<u8>,
    page: u64,
}
