//! The executor's queue, which forms groups of the waiting transactions (group commit).
//!
//! A transaction waits while a running group of this node has one of its keys. All transactions that have waited for
//! the same key then run as one group, so a busy key costs no more rounds than a quiet one. Those that arrive while the
//! group waits for its locks [join it](Queue::fill) too.
//!
//! # Contract
//! - No two running groups share a key.
//! - A transaction whose keys have the same home nodes shares a group that needs other nodes only if it also shares a key
//!   with another member. The failure of those nodes could leave the group undecided.
//! - Transactions that share a key start in the order of the queue.

use crate::domain::key::Token;
use foldhash::{HashMap, HashSet};
use std::collections::VecDeque;

/// The most transactions in a group.
pub const MEMBERS_MAX: usize = 256;

/// Unrelated transactions share a group up to this many keys. Such a group fetches its copies with its locks.
pub const SHARED_KEYS_MAX: usize = 1024;

/// The most groups that a node runs at a time.
pub const GROUPS_MAX: usize = 64;

/// Which transactions may join the same group. The members of a group wait for each other and fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sharing {
    /// The transaction runs alone.
    Never,
    /// Only transactions that have a key in common with it may join.
    SameKeys,
    /// It asks another region while other transactions stay local, so it shares only with others of this kind or with the
    /// same keys. Otherwise, a cut would make the local ones fail too.
    Distant,
    /// One of its home nodes is lost, so it shares only with others of this kind or with the same keys. Otherwise, one
    /// more failure could leave a group undecided whose other members have lost just one home node.
    Degraded,
    /// Any transaction of this kind or with the same keys may join.
    Freely,
}

#[derive(Debug)]
pub struct Waiting<T> {
    /// The tokens of the transaction's keys.
    pub keys: Vec<Token>,
    /// Which other transactions may join its group.
    pub sharing: Sharing,
    /// Identifies the home nodes that all its keys have, or is `None` if they differ.
    pub homes: Option<u64>,
    /// The driver's data.
    pub member: T,
}

/// The transactions of one node.
#[derive(Debug)]
pub struct Queue<T> {
    /// The transactions that have no group yet, oldest first.
    pub waiting: VecDeque<Waiting<T>>,
    /// The keys of the running groups.
    busy: HashSet<Token>,
    running: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue { waiting: VecDeque::new(), busy: HashSet::default(), running: 0 }
    }
}

impl<T> Queue<T> {
    /// Takes the groups that can start now. Call [`Queue::finish`] once for each.
    pub fn start(&mut self) -> Vec<Vec<Waiting<T>>> {
        let mut groups: Vec<Vec<Waiting<T>>> = Vec::new();
        // Maps each key to the new group that claims it, or to `None` if a transaction that is still waiting claims it.
        let mut owners: HashMap<Token, Option<usize>> = HashMap::default();
        let mut common_groups = HashMap::<_, (Option<usize>, usize)>::default();
        // For each new group, the home nodes of all its keys, and whether a member has joined it without a common key.
        let mut reaches = Vec::<(Option<u64>, bool)>::new();
        for waiting in std::mem::take(&mut self.waiting) {
            let owner = |key: &Token| if self.busy.contains(key) { Some(None) } else { owners.get(key).copied() };
            let mut met = waiting.keys.iter().filter_map(owner);
            let accepts = |at: &usize| groups[*at].len() < MEMBERS_MAX && groups[*at][0].sharing > Sharing::Never;
            let new = (self.running + groups.len() < GROUPS_MAX).then_some(groups.len());
            let keeps_others_safe = |at: &usize| match reaches[*at] {
                (homes @ Some(_), true) => homes == waiting.homes,
                _ => true,
            };
            let first = met.next();
            let group = match (first, waiting.sharing) {
                (Some(_), Sharing::Never) => None,
                (Some(first), _) => {
                    first.filter(|at| accepts(at) && keeps_others_safe(at) && met.all(|other| other == first))
                }
                (None, Sharing::Distant | Sharing::Degraded | Sharing::Freely) => {
                    let (common, keys) = common_groups.entry((waiting.sharing as u8, waiting.homes)).or_default();
                    *keys += waiting.keys.len();
                    if *keys > SHARED_KEYS_MAX
                        || !common.is_some_and(|at| accepts(&at) && reaches[at].0 == waiting.homes)
                    {
                        (*common, *keys) = (new, waiting.keys.len());
                    }
                    *common
                }
                (None, _) => new,
            };
            owners.extend(waiting.keys.iter().map(|key| (*key, group)));
            match group {
                Some(at) if at == groups.len() => {
                    reaches.push((waiting.homes, false));
                    groups.push(vec![waiting]);
                }
                Some(at) => {
                    let (homes, has_unrelated) = reaches[at];
                    reaches[at] = (homes.filter(|_| homes == waiting.homes), has_unrelated || first.is_none());
                    groups[at].push(waiting);
                }
                None => self.waiting.push_back(waiting),
            }
        }
        self.running += groups.len();
        self.busy.extend(groups.iter().flatten().flat_map(|waiting| &waiting.keys));
        groups
    }

    /// Whether no group is running.
    pub fn is_idle(&self) -> bool {
        self.running == 0
    }

    /// Takes up to `room` waiting transactions that need only keys which a running group has locked. `is_locked` says
    /// whether the group has locked all keys of a transaction.
    pub fn fill(&mut self, room: usize, is_locked: impl Fn(&T) -> bool) -> Vec<Waiting<T>> {
        let (mut joined, mut passed_over) = (Vec::new(), HashSet::<Token>::default());
        if !self.waiting.iter().any(|waiting| is_locked(&waiting.member)) {
            return joined;
        }
        for waiting in std::mem::take(&mut self.waiting) {
            let is_next = !waiting.keys.is_empty() && !waiting.keys.iter().any(|key| passed_over.contains(key));
            if is_next && joined.len() < room && waiting.sharing > Sharing::Never && is_locked(&waiting.member) {
                joined.push(waiting);
            } else {
                passed_over.extend(&waiting.keys);
                self.waiting.push_back(waiting);
            }
        }
        joined
    }

    /// Ends a group that was started with these keys. `unfinished` are its members that still have to run.
    pub fn finish(&mut self, keys: &[Token], unfinished: Vec<Waiting<T>>) {
        self.running -= 1;
        for key in keys {
            self.busy.remove(key);
        }
        unfinished.into_iter().rev().for_each(|waiting| self.waiting.push_front(waiting));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn waiting(member: usize, keys: &[u64], sharing: Sharing) -> Waiting<usize> {
        Waiting { homes: None, keys: keys.iter().copied().map(Token).collect(), sharing, member }
    }

    fn keys(group: &[Waiting<usize>]) -> Vec<Token> {
        group.iter().flat_map(|waiting| waiting.keys.clone()).collect()
    }

    #[test]
    fn transactions_that_have_waited_for_a_key_share_the_next_group() {
        let mut queue = Queue::default();
        let contender = |member: usize| waiting(member, &[1, 9 + member as u64], Sharing::SameKeys);
        queue.waiting.push_back(contender(0));
        let first = queue.start().remove(0);
        queue.waiting.extend((1..=MEMBERS_MAX + 1).map(contender));
        assert!(queue.start().is_empty());
        queue.finish(&keys(&first), Vec::new());
        assert_eq!(queue.start().iter().map(Vec::len).collect::<Vec<_>>(), [MEMBERS_MAX]);
    }

    #[test]
    fn a_group_makes_no_unrelated_transaction_depend_on_further_nodes() {
        let (mut queue, here, there) = (Queue::default(), Some(1), Some(2));
        let all = [
            (&[1][..], here),
            (&[2], there),
            (&[3], here),
            (&[4, 5], None),
            (&[4], here),
            (&[1, 7], None),
            (&[2, 8], None),
            (&[9], there),
        ];
        for (member, (keys, homes)) in all.into_iter().enumerate() {
            queue.waiting.push_back(Waiting { homes, ..waiting(member, keys, Sharing::Freely) });
        }
        let members = |group: Vec<Waiting<usize>>| Vec::from_iter(group.iter().map(|waiting| waiting.member));
        assert_eq!(
            Vec::from_iter(queue.start().into_iter().map(members)),
            [vec![0, 2], vec![1, 6], vec![3, 4], vec![7]]
        );
    }

    #[test]
    fn filling_a_group_overtakes_no_transaction_on_the_same_key() {
        let mut queue = Queue::default();
        for (member, keys) in [vec![1], vec![1, 3], vec![1], vec![2]].into_iter().enumerate() {
            queue.waiting.push_back(waiting(member, &keys, Sharing::Freely));
        }
        let joined = queue.fill(MEMBERS_MAX, |member| *member != 1);
        assert_eq!(joined.iter().map(|waiting| waiting.member).collect::<Vec<_>>(), [0, 3]);
    }

    #[test]
    fn transactions_with_a_lost_home_node_form_their_own_group() {
        let mut queue = Queue::default();
        for (member, sharing) in [Sharing::Degraded, Sharing::Freely].repeat(2).into_iter().enumerate() {
            queue.waiting.push_back(waiting(member, &[member as u64], sharing));
        }
        let groups: Vec<_> = queue.start().iter().map(|group| keys(group)).collect();
        assert_eq!(groups, [[Token(0), Token(2)], [Token(1), Token(3)]]);
    }

    proptest! {
        #[test]
        fn running_groups_share_no_key_and_each_key_is_used_in_order(
            arrivals in prop::collection::vec((prop::collection::vec(0..8u64, 0..3), 0..3usize, any::<bool>()), 0..60),
        ) {
            let (mut queue, mut running, mut started) = (Queue::default(), VecDeque::new(), Vec::new());
            let mut step = |queue: &mut Queue<usize>, ends_one: bool| {
                if ends_one && let Some(keys) = running.pop_front() {
                    let keys: Vec<Token> = keys;
                    queue.finish(&keys, Vec::new());
                }
                for group in queue.start() {
                    assert!(group.len() == 1 || group.iter().all(|waiting| waiting.sharing > Sharing::Never));
                    assert!(!running.iter().flatten().any(|key| keys(&group).contains(key)));
                    running.push_back(keys(&group));
                    started.extend(group);
                }
            };
            for (member, (keys, sharing, ends_one)) in arrivals.iter().enumerate() {
                let sharing = [Sharing::Never, Sharing::SameKeys, Sharing::Freely][*sharing];
                queue.waiting.push_back(waiting(member, keys, sharing));
                if member % 3 == 0 {
                    step(&mut queue, *ends_one);
                }
            }
            (0..arrivals.len()).for_each(|_| step(&mut queue, true));
            prop_assert_eq!(started.len(), arrivals.len());
            for key in (0..8).map(Token) {
                prop_assert!(started.iter().filter(|waiting| waiting.keys.contains(&key)).is_sorted_by_key(|waiting| waiting.member));
            }
        }
    }
}
