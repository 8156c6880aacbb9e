//! How much memory this process may use: the machine's, or less under a cgroup limit or `ulimit -v`.
//!
//! A limit that cannot be read counts as no limit.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::LazyLock;

/// Where systemd, Docker and Kubernetes mount the cgroup hierarchies.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The lowest limit on this process. It is read once, because the budgets that follow from it are fixed at start.
pub fn allowed_bytes() -> u64 {
    static ALLOWED_BYTES: LazyLock<u64> = LazyLock::new(|| {
        let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
        let limits = [machine_bytes(), cgroup_bytes(Path::new(CGROUP_ROOT), &groups), address_space_bytes()];
        limits.into_iter().flatten().min().unwrap_or(UNKNOWN_BYTES)
    });
    *ALLOWED_BYTES
}

/// The memory that is assumed where `/proc` is not mounted.
const UNKNOWN_BYTES: u64 = 2 << 30;

/// The machine's total memory.
pub fn machine_bytes() -> Option<u64> {
    Some(number_after("/proc/meminfo", "MemTotal:")? * 1024)
}

fn address_space_bytes() -> Option<u64> {
    number_after("/proc/self/limits", "Max address space")
}

/// The lowest limit of the process's cgroups and of their parents. `groups` is the text of `/proc/self/cgroup`.
///
/// A container may see only its own group, mounted as the root, while `groups` gives its path on the host. Walking up
/// to the root covers that case too.
fn cgroup_bytes(root: &Path, groups: &str) -> Option<u64> {
    let group_of = |controller: &str| {
        let group = groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|own| own == controller).then_some(group)
        });
        Path::new(group.unwrap_or_default().trim_start_matches('/')).ancestors()
    };
    // Above `memory.high` the kernel throttles the process, so that is a limit as well.
    let v2 = group_of("").flat_map(|group| ["memory.max", "memory.high"].map(|file| root.join(group).join(file)));
    let v2 = v2.map(|file| number_after(file, ""));
    let v1 = group_of("memory").map(|group| root.join("memory").join(group)).flat_map(|group| {
        // The second figure includes parents that a container cannot see.
        let own = number_after(group.join("memory.limit_in_bytes"), "");
        [own, number_after(group.join("memory.stat"), "hierarchical_memory_limit ")]
    });
    v2.chain(v1).flatten().min()
}

/// The number in the first line of a file that starts with `label`; `None` for "max" and "unlimited".
fn number_after(file: impl AsRef<Path>, label: &str) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        cgroup_bytes(root.path(), groups)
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
