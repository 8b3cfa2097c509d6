//! Reads the modules of a crate, and finds out which module a path refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The segments of a path such as `crate::log::Entry`.
pub(super) type ItemPath = Vec<String>;

/// What a module declares and mentions, apart from its test code.
#[derive(Default)]
pub(super) struct Module {
    pub(super) file: PathBuf,
    pub(super) is_folder: bool,
    /// The module doc, on one line.
    pub(super) doc: String,
    /// The paths that begin with `crate` or `super`, both in `use` declarations and in other code.
    pub(super) mentions: Vec<ItemPath>,
    imports: Vec<Import>,
    /// The names of the items that the module defines or re-exports.
    exports: BTreeSet<String>,
}

/// One leaf of a `use` declaration.
struct Import {
    /// The name that the import binds, or `*`.
    name: String,
    path: ItemPath,
}

/// The modules of a crate, by their absolute paths.
#[derive(Default)]
pub(super) struct Crate {
    pub(super) modules: BTreeMap<ItemPath, Module>,
}

impl Crate {
    /// Reads the crate whose root module is in `root_file`.
    pub(super) fn read(root_file: &Path) -> Self {
        let mut source = Self::default();
        source.read_file(root_file, vec!["crate".to_owned()]);
        source
    }

    fn read_file(&mut self, file: &Path, path: ItemPath) {
        let text = fs::read_to_string(file).unwrap();
        let mut module = Module {
            file: file.to_owned(),
            is_folder: file.ends_with("mod.rs"),
            doc: text.lines().filter_map(|line| line.strip_prefix("//!")).collect(),
            ..Module::default()
        };
        self.scan(&tokenize(text.parse().unwrap()), &path, &mut module);
        self.modules.insert(path, module);
    }

    /// Adds what `tokens` declare and mention to `module`, and reads the child modules.
    fn scan(&mut self, mut tokens: &[Token], path: &[String], module: &mut Module) {
        while let [first, rest @ ..] = tokens {
            match (first.text.as_str(), rest) {
                ("#", [attribute, ..]) if attribute.is_cfg_test() => {
                    let end = rest.iter().position(|token| token.text == ";" || token.text == "{");
                    tokens = &rest[end.map_or(rest.len(), |end| end + 1)..];
                    continue;
                }
                ("mod", [name, body, after @ ..]) => {
                    self.read_child(&module.file, join(path, &name.text), body);
                    tokens = after;
                    continue;
                }
                ("crate" | "super", [colon, ..]) if colon.text == ":" => {
                    module.mentions.extend(expand(&[], tokens).into_iter().map(|import| import.path));
                    tokens = split_path(tokens).1;
                    continue;
                }
                ("pub", [keyword, tree @ ..] | [_, keyword, tree @ ..]) if keyword.text == "use" => {
                    module.exports.extend(expand(&[], tree).into_iter().map(|import| import.name));
                }
                ("use", _) => module.imports.extend(expand(&[], rest)),
                ("struct" | "enum" | "trait" | "type" | "const" | "static" | "fn", [name, ..]) => {
                    module.exports.insert(name.text.clone());
                }
                _ => self.scan(&first.children, path, module),
            }
            tokens = rest;
        }
    }

    /// Reads a module that `parent_file` declares. The `body` is a block or a semicolon.
    fn read_child(&mut self, parent_file: &Path, path: ItemPath, body: &Token) {
        let folder = parent_file.with_file_name(path.last().unwrap());
        if body.text == "{" {
            let mut module = Module { file: parent_file.to_owned(), ..Module::default() };
            self.scan(&body.children, &path, &mut module);
            self.modules.insert(path, module);
        } else if folder.join("mod.rs").exists() {
            self.read_file(&folder.join("mod.rs"), path);
        } else {
            self.read_file(&folder.with_extension("rs"), path);
        }
    }

    /// The module that `path` leads to from `scope`. Re-exports are followed in the ancestors of `importer` only,
    /// because what any other module re-exports is a part of that module's interface.
    pub(super) fn resolve(&self, importer: &[String], scope: &[String], path: &[String]) -> ItemPath {
        let [name, rest @ ..] = path else { return scope.to_vec() };
        let child = join(scope, name);
        let next = match name.as_str() {
            "crate" => &scope[..1],
            "super" => &scope[..scope.len() - 1],
            "self" => scope,
            _ if self.modules.contains_key(&child) => &child,
            _ if importer.starts_with(scope) => {
                let Some(origin) = self.origin(scope, name) else { return scope.to_vec() };
                return self.resolve(importer, scope, &[&origin, rest].concat());
            }
            _ => return scope.to_vec(),
        };
        self.resolve(importer, next, rest)
    }

    /// The path by which the module `scope` imports `name`, explicitly or with a `*`.
    fn origin(&self, scope: &[String], name: &str) -> Option<ItemPath> {
        let imports = &self.modules[scope].imports;
        // An import such as `use std::{self}` names another crate, and would lead back to itself.
        if let Some(import) = imports.iter().find(|import| import.name == name && import.path[0] != name) {
            return Some(import.path.clone());
        }
        for glob in imports.iter().filter(|import| import.name == "*") {
            let source = self.resolve(&[], scope, &glob.path);
            if source != scope && self.modules[&source].exports.contains(name) {
                return Some(join(&source, name));
            }
        }
        None
    }
}

fn join(path: &[String], name: &str) -> ItemPath {
    [path, &[name.to_owned()]].concat()
}

/// Splits a path such as `a::b::{c, d}` from the start of `tokens`. Returns the segments and the remaining tokens.
fn split_path(mut tokens: &[Token]) -> (Vec<&Token>, &[Token]) {
    let mut segments = Vec::new();
    while let [segment, rest @ ..] = tokens {
        segments.push(segment);
        match rest {
            [first, second, after @ ..] if first.text == ":" && second.text == ":" => tokens = after,
            _ => return (segments, rest),
        }
    }
    (segments, tokens)
}

/// The leaves of the `use` tree at the start of `tokens`, each with `prefix` before its path.
fn expand(prefix: &[String], tokens: &[Token]) -> Vec<Import> {
    let (segments, rest) = split_path(tokens);
    let mut path = prefix.to_vec();
    for segment in segments {
        match segment.text.as_str() {
            "{" => {
                let branches = segment.children.split(|token| token.text == ",");
                let branches = branches.filter(|branch| !branch.is_empty());
                return branches.flat_map(|branch| expand(&path, branch)).collect();
            }
            "self" => {}
            name => path.push(name.to_owned()),
        }
    }
    let name = match rest {
        [keyword, alias, ..] if keyword.text == "as" => alias.text.clone(),
        _ => path.last().unwrap().clone(),
    };
    vec![Import { name, path }]
}

/// A word, a literal, a punctuation mark, or a pair of brackets with the tokens between the brackets.
struct Token {
    /// The token's source text. For a pair of brackets, the opening bracket.
    text: String,
    children: Vec<Token>,
}

impl Token {
    fn is_cfg_test(&self) -> bool {
        let [name, arguments] = &self.children[..] else { return false };
        name.text == "cfg" && arguments.children[0].text == "test"
    }
}

fn tokenize(stream: TokenStream) -> Vec<Token> {
    let convert = |tree: TokenTree| {
        let TokenTree::Group(group) = tree else {
            return Token { text: tree.to_string(), children: Vec::new() };
        };
        let bracket = match group.delimiter() {
            Delimiter::Brace => "{",
            Delimiter::Bracket => "[",
            Delimiter::Parenthesis | Delimiter::None => "(",
        };
        Token { text: bracket.to_owned(), children: tokenize(group.stream()) }
    };
    stream.into_iter().map(convert).collect()
}
