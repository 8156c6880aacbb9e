//! Keeps the commands of a pipeline in order across their keys.
//!
//! Commands on different keys may share a round only if that round takes effect at one moment. A cluster can do that for
//! reads, and a single node for writes that are followed by reads. Any other command waits for all earlier ones, which is
//! why a batch first tries to run its writes as [one transaction](crate::command::run::batch).

use super::task::{Access, Place, Task};
use std::num::NonZeroU32;

/// How many of the first tasks may share a round.
pub(super) fn leading(tasks: &[Task], is_single_node: bool) -> usize {
    let count = |tasks: &[Task], test: &dyn Fn(&Task) -> bool| tasks.iter().take_while(|task| test(task)).count();
    if !tasks[0].is_ordered {
        return count(tasks, &|task| !task.is_ordered);
    }
    let first = places(&tasks[0]).next();
    let on_one_key = count(tasks, &|task| places(task).all(|place| Some(place) == first));
    let is_certain = |task: &Task| task.is_ordered && task.then.answers() && task.access != Access::Alone;
    // A read may have to be repeated for lack of memory, so no write follows it.
    let writes = if is_single_node { count(tasks, &|task| is_certain(task) && !is_one_read(task)) } else { 0 };
    let reads = count(&tasks[writes..], &|task| is_certain(task) && is_one_read(task));
    on_one_key.max(writes + reads).max(1)
}

/// Makes a round of ordered commands take effect at one moment, unless a key's own order already suffices.
pub(super) fn join(going: &mut [Task]) {
    let first = going.first().and_then(|task| places(task).next());
    let has_several_keys = || going.iter().flat_map(places).any(|place| Some(place) != first);
    // Two quorum reads of one key can reach different replicas.
    if going.len() > 1 && going[0].is_ordered && (has_several_keys() || going.iter().all(is_one_read)) {
        let operations = going.iter_mut().flat_map(|task| &mut task.operations);
        operations.for_each(|operation| operation.local.joint = Some(NonZeroU32::MAX));
    }
}

/// Whether a task replies after one round of reads.
fn is_one_read(task: &Task) -> bool {
    task.then.answers() && !task.is_sequenced && task.operations.iter().all(|operation| operation.kind.is_read())
}

fn places(task: &Task) -> impl Iterator<Item = Place> {
    task.operations.iter().map(Place::of).chain(task.declared.iter().copied())
}
