//! Finds the watched ranges that a change touches, without looking at the others.
//!
//! The ranges form a search tree ordered by their first keys, in which each node knows the highest end below it. A
//! search skips every subtree that ends before the change or begins after it. The tree is a treap: nodes with higher
//! priorities lie nearer the root, and priorities that look random keep the depth logarithmic.

use std::cmp::Ordering;

use plinth_types::{Key, KeyRange};

type Tree = Option<Box<Node>>;

struct Node {
    range: KeyRange,
    priority: u64,
    /// The highest end in this subtree. `None` is the end of the key space.
    end: Option<Key>,
    left: Tree,
    right: Tree,
}

impl Node {
    fn updated(mut self: Box<Node>) -> Tree {
        let ends = [&self.left, &self.right].into_iter().flatten().map(|child| child.end.as_ref());
        let highest = ends.fold(self.range.to.as_ref(), |a, b| a.zip(b).map(|(a, b)| a.max(b)));
        self.end = highest.cloned();
        Some(self)
    }
}

/// A set of ranges, which may overlap.
#[derive(Default)]
pub(super) struct RangeIndex {
    root: Tree,
    insertions: u64,
}

impl RangeIndex {
    pub(super) fn insert(&mut self, range: KeyRange) {
        self.insertions += 1;
        let (lower, higher) = split(self.root.take(), &range);
        let (priority, end) = (scramble(self.insertions), range.to.clone());
        let node = Box::new(Node { range, priority, end, left: None, right: None });
        self.root = join(join(lower, Some(node)), higher);
    }

    pub(super) fn remove(&mut self, range: &KeyRange) {
        let (lower, higher) = split(self.root.take(), range);
        self.root = join(lower, higher);
    }

    /// Visits the ranges that overlap `keys`, in order. Returns the number of nodes examined.
    pub(super) fn overlapping<'a>(
        &'a self,
        keys: &KeyRange,
        visit: &mut impl FnMut(&'a KeyRange),
    ) -> usize {
        search(&self.root, keys, visit)
    }

    /// Returns true if any range overlaps `keys`.
    pub(super) fn overlaps(&self, keys: &KeyRange) -> bool {
        let mut next = &self.root;
        while let Some(node) = next {
            if is_before(&node.range.from, &keys.to) && is_before(&keys.from, &node.range.to) {
                return true;
            }
            // A range on the left that ends late enough either overlaps, or begins too late as all on the right do.
            let goes_left = node.left.as_ref().is_some_and(|it| is_before(&keys.from, &it.end));
            next = if goes_left { &node.left } else { &node.right };
        }
        false
    }
}

fn is_before(key: &Key, end: &Option<Key>) -> bool {
    end.as_ref().is_none_or(|end| key < end)
}

fn search<'a>(tree: &'a Tree, keys: &KeyRange, visit: &mut impl FnMut(&'a KeyRange)) -> usize {
    let Some(node) = tree.as_ref().filter(|node| is_before(&keys.from, &node.end)) else {
        return 0;
    };
    let mut examined = 1 + search(&node.left, keys, visit);
    if is_before(&node.range.from, &keys.to) {
        if is_before(&keys.from, &node.range.to) {
            visit(&node.range);
        }
        examined += search(&node.right, keys, visit);
    }
    examined
}

/// Returns the nodes that sort before and after `range`, and drops its own.
fn split(tree: Tree, range: &KeyRange) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    match node.range.cmp(range) {
        Ordering::Equal => (node.left, node.right),
        Ordering::Less => {
            let (lower, higher) = split(node.right.take(), range);
            node.right = lower;
            (node.updated(), higher)
        }
        Ordering::Greater => {
            let (lower, higher) = split(node.left.take(), range);
            node.left = higher;
            (lower, node.updated())
        }
    }
}

/// Joins two trees. All of `lower` must sort before `higher`.
fn join(lower: Tree, higher: Tree) -> Tree {
    match (lower, higher) {
        (None, tree) | (tree, None) => tree,
        (Some(mut lower), Some(higher)) if lower.priority > higher.priority => {
            lower.right = join(lower.right.take(), Some(higher));
            lower.updated()
        }
        (lower, Some(mut higher)) => {
            higher.left = join(lower, higher.left.take());
            higher.updated()
        }
    }
}

/// Maps consecutive numbers to ones without a pattern.
fn scramble(number: u64) -> u64 {
    (0..3).fold(number, |bits, _| (bits ^ (bits >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn any_range() -> impl Strategy<Value = KeyRange> {
        (0..12_u8, 1..8_u8).prop_map(|(from, length)| KeyRange {
            from: vec![from].into(),
            to: (length < 7).then(|| vec![from + length].into()),
        })
    }

    proptest! {
        #[test]
        fn a_search_agrees_with_a_scan(
            steps in prop::collection::vec((any_range(), any::<bool>(), any_range()), 0..60),
        ) {
            let (mut index, mut all) = (RangeIndex::default(), BTreeSet::new());
            for (range, is_added, keys) in steps {
                if is_added {
                    index.insert(range.clone());
                    all.insert(range);
                } else {
                    index.remove(&range);
                    all.remove(&range);
                }
                let mut visited = Vec::new();
                index.overlapping(&keys, &mut |range| visited.push(range));
                let scanned = all.iter().filter(|range| range.intersection(&keys).is_some());
                prop_assert_eq!(index.overlaps(&keys), !visited.is_empty());
                prop_assert_eq!(visited, scanned.collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn a_search_examines_few_of_ten_thousand_ranges() {
        let single = |number: u32| KeyRange::single(&number.to_be_bytes().to_vec().into());
        let mut index = RangeIndex::default();
        index.insert(KeyRange::all());
        (0..10_000).for_each(|number| index.insert(single(number)));
        let examined = (0..10_000).map(|number| index.overlapping(&single(number), &mut |_| {}));
        let most = examined.max().unwrap();
        assert!(most < 60, "{most} nodes were examined");
    }
}
