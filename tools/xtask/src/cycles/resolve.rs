//! Follows a path through modules and re-exports to the module that defines its item.

use super::modules::Module;

/// The meaning of a path within the crate.
pub(super) enum Target {
    Module(usize),
    Item { module: usize, name: String },
}

/// Resolves a path that is written in the module `from`. Returns `None` for a path into another
/// crate, for a local name, and for an item that a macro defines.
pub(super) fn resolve(modules: &[Module], from: usize, path: &[String]) -> Option<Target> {
    Resolver { modules, in_progress: Vec::new() }.path(from, path, Position::Last)
}

/// The place of a name in a path. A module and a function can share a name, as after
/// `mod run; pub use run::run;`, and only the last name of a path can be the function.
#[derive(Clone, Copy, PartialEq)]
enum Position {
    Prefix,
    Last,
}

struct Resolver<'a> {
    modules: &'a [Module],
    /// The lookups on the stack. Without them, globs that import each other would recurse forever.
    in_progress: Vec<(usize, &'a str, Position)>,
}

impl<'a> Resolver<'a> {
    fn path(&mut self, from: usize, path: &'a [String], end: Position) -> Option<Target> {
        let mut module = from;
        for (index, name) in path.iter().enumerate() {
            let position = if index + 1 == path.len() { end } else { Position::Prefix };
            module = match name.as_str() {
                "crate" => 0,
                "self" => module,
                "super" => self.modules[module].parent?,
                _ => match self.name(module, name, position)? {
                    Target::Module(child) => child,
                    // The rest of the path names a variant or an associated item.
                    item @ Target::Item { .. } => return Some(item),
                },
            };
        }
        Some(Target::Module(module))
    }

    fn name(&mut self, module: usize, name: &'a str, position: Position) -> Option<Target> {
        if self.in_progress.contains(&(module, name, position)) {
            return None;
        }
        self.in_progress.push((module, name, position));
        let target = self.look_up(module, name, position);
        self.in_progress.pop();
        target
    }

    fn look_up(&mut self, module: usize, name: &'a str, position: Position) -> Option<Target> {
        let scope = &self.modules[module];
        let child = scope.children.get(name).copied().map(Target::Module);
        if position == Position::Prefix && child.is_some() {
            return child;
        }

        // Types are capitalized, so a prefix in lower case is a module even if a function has its name.
        let can_be_item = position == Position::Last || name.starts_with(char::is_uppercase);
        if can_be_item && scope.items.contains(name) {
            return Some(Target::Item { module, name: name.to_owned() });
        }

        // An explicit import hides the globs, even if it comes from another crate.
        let mut aliases = scope.aliases.iter().filter(|(alias, _)| alias == name).peekable();
        if aliases.peek().is_some() || child.is_some() {
            return aliases.find_map(|(_, path)| self.path(module, path, position)).or(child);
        }

        scope.globs.iter().find_map(|glob| match self.path(module, glob, Position::Prefix)? {
            Target::Module(source) => self.name(source, name, position),
            Target::Item { .. } => None,
        })
    }
}
