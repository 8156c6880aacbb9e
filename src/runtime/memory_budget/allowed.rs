//! How much memory this process may use: the machine's, or less under a cgroup limit or `ulimit -v`.
//!
//! A limit that cannot be read counts as no limit.

use procfs::ProcessCGroup;
use procfs::process::Process;
use rustix::process::{Resource, getrlimit};
use std::fs::read_to_string;
use std::path::Path;
use std::sync::LazyLock;

/// Where systemd, Docker and Kubernetes mount the cgroup hierarchies.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The lowest limit on this process. It is read once, because the budgets that follow from it are fixed at start.
pub fn allowed_bytes() -> u64 {
    static ALLOWED_BYTES: LazyLock<u64> = LazyLock::new(|| {
        let groups = Process::myself().and_then(|process| process.cgroups()).map(|groups| groups.0);
        let of_groups = cgroup_bytes(Path::new(CGROUP_ROOT), &groups.unwrap_or_default());
        [of_groups, getrlimit(Resource::As).current].into_iter().flatten().fold(machine_bytes(), u64::min)
    });
    *ALLOWED_BYTES
}

/// The machine's total memory.
pub fn machine_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    machine.totalram * u64::from(machine.mem_unit)
}

/// The lowest limit of the process's cgroups and of their parents.
///
/// A container may see only its own group, mounted as the root, while `groups` gives its path on the host. Walking up
/// to the root covers that case too.
fn cgroup_bytes(root: &Path, groups: &[ProcessCGroup]) -> Option<u64> {
    let with_parents = |is_wanted: fn(&&ProcessCGroup) -> bool| {
        let path = groups.iter().find(is_wanted).map_or("", |group| &group.pathname);
        Path::new(path.trim_start_matches('/')).ancestors()
    };
    let v2 = with_parents(|group| group.controllers.is_empty());
    let v1 = with_parents(|group| group.controllers.iter().any(|controller| controller == "memory"));
    // Above `memory.high` the kernel throttles the process, so that is a limit as well.
    let v2 = v2.flat_map(|group| ["memory.max", "memory.high"].map(|file| root.join(group).join(file)));
    let v2 = v2.map(|file| number_after(file, ""));
    let v1 = v1.map(|group| root.join("memory").join(group)).flat_map(|group| {
        // The second figure includes parents that a container cannot see.
        let own = number_after(group.join("memory.limit_in_bytes"), "");
        [own, number_after(group.join("memory.stat"), "hierarchical_memory_limit ")]
    });
    v2.chain(v1).flatten().min()
}

/// The number in the first line of a file that starts with `label`; `None` for "max".
fn number_after(file: impl AsRef<Path>, label: &str) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use procfs::{FromRead, ProcessCGroups};

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        cgroup_bytes(root.path(), &ProcessCGroups::from_read(groups.as_bytes()).unwrap().0)
    }

    #[test]
    fn the_lowest_limit_of_a_v2_group_and_its_parents_counts() {
        let groups = "0::/pods/pod:1/node\n";
        let own = ("pods/pod:1/node/memory.max", "max\n");
        assert_eq!(limit(groups, &[own, ("other/memory.max", "1\n")]), None);
        assert_eq!(limit(groups, &[own, ("pods/pod:1/memory.max", "700\n"), ("pods/memory.max", "500\n")]), Some(500));
        assert_eq!(limit(groups, &[own, ("pods/pod:1/node/memory.high", "300\n")]), Some(300));
        assert_eq!(limit("0::/\n", &[("memory.max", "256\n")]), Some(256));
    }

    #[test]
    fn the_lowest_limit_of_a_v1_group_and_its_parents_counts() {
        let groups = "5:cpu,cpuacct:/other\n4:hugetlb,memory:/docker/1\n0::/\n";
        let own = ("memory/docker/1/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit(groups, &[own, ("memory/docker/memory.limit_in_bytes", "512\n")]), Some(512));
        let mounted_as_root = ("memory/memory.limit_in_bytes", "400\n");
        assert_eq!(limit(groups, &[mounted_as_root]), Some(400));
        let hidden_parent = ("memory/memory.stat", "rss 5\nhierarchical_memory_limit 300\n");
        assert_eq!(limit(groups, &[mounted_as_root, hidden_parent]), Some(300));
    }
}
