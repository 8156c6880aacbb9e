//! JSON Merge Patch (RFC 7396) on normalized text.

use super::limits::Budget;
use super::splice::Edits;
use super::text::{Members, Node, Type, begin_entry};
use crate::resp::reply::Reply;

/// Patches `targets`, which lie within `outer` and are distinct and sorted by position. A target inside another is
/// patched first. Returns the new text of `outer`, or `None` if there are no targets.
pub fn patch_all(
    outer: Node<'_>,
    mut targets: &[Node<'_>],
    patch: Node<'_>,
    budget: &Budget<'_>,
) -> Result<Option<Vec<u8>>, Reply> {
    let mut edits = Edits::new(outer, budget);
    while let [target, rest @ ..] = targets {
        let (nested, later) = rest.split_at(rest.partition_point(|node| node.start < target.end()));
        let (old, mut new) = (patch_all(*target, nested, patch, budget)?, Vec::new());
        merge(Some(old.as_deref().map_or(*target, Node::root)), patch, &mut new, budget)?;
        edits.replace(target, new)?;
        targets = later;
    }
    edits.apply()
}

fn merge(target: Option<Node<'_>>, patch: Node<'_>, out: &mut Vec<u8>, budget: &Budget<'_>) -> Result<(), Reply> {
    if patch.kind() != Type::Object {
        out.extend_from_slice(patch.text);
        return Ok(());
    }
    let mut changes: Members<'_> = patch.members(budget)?;
    out.push(b'{');
    if let Some(target) = target.filter(|target| target.kind() == Type::Object) {
        for member in target.children(budget)? {
            match changes.swap_remove(member.name) {
                Some(change) => merge_member(Some(member), change, out, budget)?,
                None => {
                    begin_entry(out, member.name);
                    out.extend_from_slice(member.text);
                }
            }
        }
    }
    for addition in patch.children(budget)?.filter(|change| changes.contains_key(change.name)) {
        merge_member(None, addition, out, budget)?;
    }
    out.push(b'}');
    Ok(())
}

fn merge_member(old: Option<Node<'_>>, change: Node<'_>, out: &mut Vec<u8>, budget: &Budget<'_>) -> Result<(), Reply> {
    if change.kind() == Type::Null {
        return Ok(());
    }
    begin_entry(out, change.name);
    merge(old, change, out, budget)
}
