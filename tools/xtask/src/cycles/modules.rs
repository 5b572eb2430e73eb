//! Reads a crate's tree of modules: the names that each module defines, imports and mentions.
//!
//! Test code is left out. Macros are not expanded, but their arguments are searched for paths.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use syn::buffer::{Cursor, TokenBuffer};
use syn::visit_mut::{self, VisitMut};
use syn::{Attribute, Expr, ExprLit, Ident, ImplItem, Item, Lit, Meta, UseTree, Visibility};

/// The segments of a path as it is written, such as `super`, `rows`, `Row`.
pub(super) type Segments = Vec<String>;

/// Returns the text of a file.
pub(super) type ReadFile<'a> = &'a dyn Fn(&Path) -> std::io::Result<String>;

/// A module with a file of its own, or an inline one. Modules refer to each other by their index.
#[derive(Default)]
pub(super) struct Module {
    pub(super) file: PathBuf,
    pub(super) parent: Option<usize>,
    pub(super) children: BTreeMap<String, usize>,
    /// The names of its items, other than modules.
    pub(super) items: BTreeSet<String>,
    /// The names that `use` brings into scope, each with its path.
    pub(super) aliases: Vec<(String, Segments)>,
    /// The paths that `use` ends with `*`.
    pub(super) globs: Vec<Segments>,
    /// The paths in its code and in its private `use` declarations.
    pub(super) mentions: BTreeSet<Segments>,
}

/// Returns the modules of the crate that begins in the file `root`. The first one is the root.
pub(super) fn read_crate(root: &Path, read: ReadFile<'_>) -> anyhow::Result<Vec<Module>> {
    let text = read(root).with_context(|| root.display().to_string())?;
    let module = Module { file: root.to_owned(), ..Module::default() };

    let mut reader = CrateReader { read, modules: Vec::new() };
    reader.add(module, parse(root, &text)?, &root.with_file_name(""))?;
    Ok(reader.modules)
}

fn parse(file: &Path, text: &str) -> anyhow::Result<Vec<Item>> {
    let parsed = syn::parse_file(text).with_context(|| file.display().to_string())?;
    Ok(if is_test(&parsed.attrs) { Vec::new() } else { parsed.items })
}

struct CrateReader<'a> {
    read: ReadFile<'a>,
    modules: Vec<Module>,
}

impl CrateReader<'_> {
    /// Adds a module and its descendants, whose files are in `directory`. Returns its index.
    fn add(&mut self, module: Module, items: Vec<Item>, directory: &Path) -> anyhow::Result<usize> {
        let mut scanner = Scanner { module, variables: BTreeSet::new() };
        let mut declarations = Vec::new();
        for mut item in items {
            let (attributes, name) = header(&item);
            if is_test(attributes) {
                continue;
            }
            scanner.module.items.extend(name.map(Ident::to_string));
            match item {
                Item::Mod(declaration) => declarations.push(declaration),
                _ => scanner.visit_item_mut(&mut item),
            }
        }

        // A variable can have the name of a function that the module only re-exports.
        let Scanner { mut module, variables } = scanner;
        module.mentions.retain(|path| !matches!(&path[..], [name] if variables.contains(name)));
        let index = self.modules.len();
        self.modules.push(module);

        for declaration in declarations {
            let name = declaration.ident.to_string();
            let child = self.add_child(index, declaration, directory)?;
            self.modules[index].children.insert(name, child);
        }
        Ok(index)
    }

    fn add_child(
        &mut self,
        parent: usize,
        declaration: syn::ItemMod,
        directory: &Path,
    ) -> anyhow::Result<usize> {
        let parent_file = self.modules[parent].file.clone();
        let mut directory = directory.join(declaration.ident.to_string());
        let child = |file| Module { file, parent: Some(parent), ..Module::default() };
        if let Some((_, items)) = declaration.content {
            return self.add(child(parent_file), items, &directory);
        }

        let mut file = directory.with_extension("rs");
        if let Some(path) = declaration.attrs.iter().find_map(explicit_path) {
            file = parent_file.with_file_name(path);
            directory = file.with_file_name("");
        } else if (self.read)(&file).is_err() {
            file = directory.join("mod.rs");
        }
        let text = (self.read)(&file).with_context(|| file.display().to_string())?;
        let items = parse(&file, &text)?;
        self.add(child(file), items, &directory)
    }
}

/// Returns an item's attributes, and the name that it defines unless it is a module.
fn header(item: &Item) -> (&[Attribute], Option<&Ident>) {
    match item {
        Item::Const(item) => (&item.attrs, Some(&item.ident)),
        Item::Enum(item) => (&item.attrs, Some(&item.ident)),
        Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
        Item::Macro(item) => (&item.attrs, item.ident.as_ref()),
        Item::Static(item) => (&item.attrs, Some(&item.ident)),
        Item::Struct(item) => (&item.attrs, Some(&item.ident)),
        Item::Trait(item) => (&item.attrs, Some(&item.ident)),
        Item::Type(item) => (&item.attrs, Some(&item.ident)),
        Item::Union(item) => (&item.attrs, Some(&item.ident)),
        Item::Impl(item) => (&item.attrs, None),
        Item::Mod(item) => (&item.attrs, None),
        Item::Use(item) => (&item.attrs, None),
        _ => (&[], None),
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| match &attribute.meta {
        Meta::List(list) => list.path.is_ident("cfg") && list.tokens.to_string() == "test",
        other => other.path().is_ident("test"),
    })
}

/// Returns the value of the attribute `#[path = "…"]`.
fn explicit_path(attribute: &Attribute) -> Option<String> {
    if let Meta::NameValue(pair) = &attribute.meta
        && pair.path.is_ident("path")
        && let Expr::Lit(ExprLit { lit: Lit::Str(path), .. }) = &pair.value
    {
        return Some(path.value());
    }
    None
}

/// Collects the imports and paths of one module.
///
/// The scanner changes nothing. It implements `VisitMut` because the procedural macros already
/// need syn with that feature, and asking for `Visit` would compile syn a second time.
struct Scanner {
    module: Module,
    /// The names that patterns bind anywhere in the module.
    variables: BTreeSet<String>,
}

impl Scanner {
    fn add_use(&mut self, tree: &UseTree, mut path: Segments, is_reexport: bool) {
        let (name, rename) = match tree {
            UseTree::Name(leaf) => (&leaf.ident, None),
            UseTree::Rename(leaf) => (&leaf.ident, Some(leaf.rename.to_string())),
            UseTree::Glob(_) => return self.module.globs.push(path),
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.add_use(&step.tree, path, is_reexport);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_use(tree, path.clone(), is_reexport);
                }
                return;
            }
        };

        // In `a::{self}`, the leaf stays in the path, so that `a` is looked up as a module.
        let own_name = if name == "self" { path.last().cloned() } else { Some(name.to_string()) };
        path.push(name.to_string());
        if !is_reexport {
            self.module.mentions.insert(path.clone());
        }
        if let Some(alias) = rename.or(own_name) {
            self.module.aliases.push((alias, path));
        }
    }

    /// Finds the paths among the arguments of a macro or an attribute, which have no grammar.
    fn scan_tokens(&mut self, mut cursor: Cursor<'_>) {
        let mut follows_dot = false;
        while let Some((token, next)) = cursor.token_tree() {
            if let Some((inside, ..)) = cursor.any_group() {
                self.scan_tokens(inside);
            }

            let (path, after_path) = leading_path(cursor);
            cursor = if path.is_empty() { next } else { after_path };
            if !path.is_empty() && !follows_dot {
                self.module.mentions.insert(path);
            }

            // A field or a method follows one dot, and the end of a range follows two.
            follows_dot = !follows_dot && token.to_string() == ".";
        }
    }
}

/// Returns the path at a cursor, which is empty if none begins there, and the position after it.
fn leading_path(mut cursor: Cursor<'_>) -> (Segments, Cursor<'_>) {
    let mut path = Segments::new();
    while let Some((name, after_name)) = cursor.ident() {
        path.push(name.to_string());
        match skip_colon(after_name).and_then(skip_colon) {
            Some(after_colons) => cursor = after_colons,
            None => return (path, after_name),
        }
    }
    (path, cursor)
}

fn skip_colon(cursor: Cursor<'_>) -> Option<Cursor<'_>> {
    let (punctuation, next) = cursor.punct()?;
    (punctuation.as_char() == ':').then_some(next)
}

impl VisitMut for Scanner {
    fn visit_item_use_mut(&mut self, item: &mut syn::ItemUse) {
        if item.leading_colon.is_none() && !is_test(&item.attrs) {
            self.add_use(&item.tree, Segments::new(), !matches!(item.vis, Visibility::Inherited));
        }
    }

    fn visit_impl_item_mut(&mut self, item: &mut ImplItem) {
        match item {
            ImplItem::Fn(function) if is_test(&function.attrs) => {}
            ImplItem::Const(constant) if is_test(&constant.attrs) => {}
            _ => visit_mut::visit_impl_item_mut(self, item),
        }
    }

    fn visit_path_mut(&mut self, path: &mut syn::Path) {
        if path.leading_colon.is_none() {
            let segments = path.segments.iter().map(|segment| segment.ident.to_string());
            self.module.mentions.insert(segments.collect());
        }
        visit_mut::visit_path_mut(self, path);
    }

    fn visit_pat_ident_mut(&mut self, pattern: &mut syn::PatIdent) {
        // syn cannot tell a constant in a pattern from a variable, but the first letter can.
        let name = pattern.ident.to_string();
        if name.starts_with(char::is_uppercase) {
            self.module.mentions.insert(vec![name]);
        } else {
            self.variables.insert(name);
        }
        visit_mut::visit_pat_ident_mut(self, pattern);
    }

    fn visit_macro_mut(&mut self, call: &mut syn::Macro) {
        self.visit_path_mut(&mut call.path);
        self.scan_tokens(TokenBuffer::new2(call.tokens.clone()).begin());
    }

    fn visit_meta_list_mut(&mut self, list: &mut syn::MetaList) {
        self.scan_tokens(TokenBuffer::new2(list.tokens.clone()).begin());
    }

    /// `pub(in path)` uses nothing of that module.
    fn visit_visibility_mut(&mut self, _: &mut Visibility) {}
}
