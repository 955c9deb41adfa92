//! How much memory this process may use, for the default of `--max-memory`.

use std::fs;
use std::path::Path;

/// The memory of the machine in bytes, or of a control group of this process if that has less
/// (cgroups(7)). `None` if it is unknown.
pub fn usable_memory() -> Option<u64> {
    let kib = |line: &str| line.strip_prefix("MemTotal:")?.strip_suffix("kB")?.trim().parse().ok();
    let machine: Option<u64> = fs::read_to_string("/proc/meminfo").ok()?.lines().find_map(kib);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = limit(&groups, Path::new("/sys/fs/cgroup"));
    machine.map(|kib| (kib * 1024).min(limit.unwrap_or(u64::MAX)))
}

/// The lowest limit of the control groups in `groups`, and of those that contain them.
fn limit(groups: &str, mounted: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, files) = match controllers {
            // Above `memory.high`, the kernel slows the processes down instead of ending them.
            "" => (mounted.to_owned(), &["memory.max", "memory.high"][..]),
            "memory" => (mounted.join("memory"), &["memory.limit_in_bytes"][..]),
            _ => return None,
        };

        // A container may see its own group at the root, whatever its path is.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let files = groups.flat_map(|group| files.iter().map(move |file| group.join(file)));
        let read = |file| fs::read_to_string(root.join(file)).ok()?.trim().parse().ok();
        files.filter_map(read).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_all_groups_counts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let set = |file: &str, limit: &str| {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().expect("a directory")).expect("it can be made");
            fs::write(path, format!("{limit}\n")).expect("it can be written");
        };
        let limit = |groups| limit(groups, dir.path());
        assert_eq!(limit("0::/system.slice/sage.service\n"), None);
        set("system.slice/memory.max", "4096");
        set("system.slice/sage.service/memory.max", "max");
        assert_eq!(limit("0::/system.slice/sage.service\n"), Some(4096));
        set("system.slice/sage.service/memory.max", "1024");
        assert_eq!(limit("0::/system.slice/sage.service\n"), Some(1024));
        set("system.slice/sage.service/memory.high", "512");
        assert_eq!(limit("0::/system.slice/sage.service\n"), Some(512));
        set("memory/memory.limit_in_bytes", "2048");
        assert_eq!(limit("3:cpu:/\n4:memory:/docker/1a2b\n"), Some(2048), "the path is the host's");
    }
}
