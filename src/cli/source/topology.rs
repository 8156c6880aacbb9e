//! Which primary of a source serves which hash slots. It does no I/O.

use std::ops::RangeInclusive;

/// The primaries of a source.
#[derive(Default, PartialEq, Eq)]
pub struct Topology {
    /// The primaries' addresses, sorted.
    pub primaries: Vec<String>,
    ranges: Vec<(RangeInclusive<u16>, String)>,
}

/// Completes an address from the server at `asked`, which omits the host if it is the server's own.
pub fn complete(address: &str, asked: &str) -> String {
    match address.rsplit_once(':').unwrap_or((address, "")) {
        ("", port) => format!("{}:{port}", asked.rsplit_once(':').map_or(asked, |(host, _)| host)),
        (host, port) if host.contains(':') => format!("[{host}]:{port}"),
        _ => address.to_owned(),
    }
}

impl Topology {
    /// A server that has all keys.
    pub fn single(address: &str) -> Topology {
        Topology { primaries: vec![address.to_owned()], ranges: Vec::new() }
    }

    /// Parses the reply of the server at `asked` to `CLUSTER NODES`.
    pub fn of_cluster(nodes: &str, asked: &str) -> Topology {
        let mut topology = Topology::default();
        for line in nodes.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [_, address, flags, _, _, _, _, _, slots @ ..] = &words[..] else { continue };
            let has = |flag| flags.split(',').any(|other| other == flag);
            // A primary without slots counts too, because it holds keys as soon as it starts to import one.
            if !has("master") || (slots.is_empty() && (has("fail") || has("noaddr"))) {
                continue;
            }
            let address = complete(address.split(['@', ',']).next().unwrap_or_default(), asked);
            for range in slots {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                if let (Ok(first), Ok(last)) = (first.parse(), last.parse()) {
                    topology.ranges.push((first..=last, address.clone()));
                }
            }
            topology.primaries.push(address);
        }
        topology.primaries.sort();
        topology.ranges.sort_by_key(|(range, _)| *range.start());
        topology
    }

    /// The primary to ask first for a key in this slot.
    pub fn owner(&self, slot: u16) -> &str {
        let at = self.ranges.partition_point(|(range, _)| *range.end() < slot);
        self.ranges.get(at).map_or(&self.primaries[0], |(_, address)| address)
    }
}
