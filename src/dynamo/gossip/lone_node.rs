//! Decides what a *lone* node does when it starts with seeds. Such a node has founded a cluster that no other node has
//! ever joined. Either the others are about to join it, or it ran once by mistake before it got its seeds.
//!
//! A node with data never gives up its cluster. Among empty ones, the first seed keeps its own, as in
//! [`bootstrap`](super::bootstrap).

/// What a lone node has found at a seed's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seed {
    /// The seed is this node.
    Myself,
    /// The seed did not respond, or belongs to no other cluster.
    Nothing,
    /// The seed is a lone node without data.
    Empty,
    /// The seed is a lone node with data.
    Filled,
    /// The seed belongs to another cluster, which has or had several nodes.
    Cluster,
}

/// What a lone node has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Keep its cluster, and serve clients.
    Serve,
    /// Serve no clients yet, because their first write would keep it from joining.
    Wait,
    /// Give up its cluster, and join that of the seed with this index.
    Join(usize),
    /// Stop, because its data cannot be merged into the cluster of the seed with this index.
    Refuse(usize),
}

/// Decides from the findings at all seeds, in the order of the setting.
pub fn verdict(holds_data: bool, seeds: &[Seed]) -> Verdict {
    let find = |wanted: Seed| seeds.iter().position(|seed| *seed == wanted);
    let rival = find(Seed::Cluster).or_else(|| find(Seed::Filled));
    match (rival, seeds.first()) {
        _ if holds_data => rival.map_or(Verdict::Serve, Verdict::Refuse),
        (Some(at), _) => Verdict::Join(at),
        (None, None | Some(Seed::Myself)) => Verdict::Serve,
        (None, Some(Seed::Empty)) => Verdict::Join(0),
        (None, Some(_)) => Verdict::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::Seed::{Cluster, Empty, Filled, Myself, Nothing};
    use super::Verdict::{Join, Refuse, Serve, Wait};
    use super::verdict;

    #[test]
    fn only_an_empty_node_gives_up_its_cluster() {
        for (seeds, if_empty, with_data) in [
            ([Myself, Nothing, Nothing], Serve, Serve),
            ([Myself, Empty, Empty], Serve, Serve),
            ([Empty, Myself, Empty], Join(0), Serve),
            ([Nothing, Empty, Myself], Wait, Serve),
            ([Empty, Myself, Filled], Join(2), Refuse(2)),
            ([Myself, Filled, Cluster], Join(2), Refuse(2)),
        ] {
            assert_eq!((verdict(false, &seeds), verdict(true, &seeds)), (if_empty, with_data), "{seeds:?}");
        }
    }
}
