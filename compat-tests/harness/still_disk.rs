//! A disk that stalls on demand: an ext4 file system on a loop device that can be frozen temporarily. It requires root.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A separate file system that can be frozen. Writes then block, even those to the page cache, while reads continue.
#[derive(Debug)]
pub struct StillDisk {
    dir: PathBuf,
    image: PathBuf,
}

impl StillDisk {
    /// Creates a sparse image and a directory, and mounts the image there. Returns `None` if the system forbids that.
    pub fn mount(dir: &Path, mebibytes: u64) -> Option<StillDisk> {
        remove_leftovers();
        std::fs::create_dir_all(dir).expect("a directory for the test");
        let image = dir.with_extension(format!("dydisk-{}", std::process::id()));
        let sparse = std::fs::File::create(&image).and_then(|file| file.set_len(mebibytes << 20));
        sparse.expect("a file for the disk");
        let disk = StillDisk { dir: dir.to_path_buf(), image };
        let made = Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&disk.image).output();
        let mounted = made.and_then(|made| match made.status.success() {
            true => Command::new("mount").args(["-o", "loop"]).arg(&disk.image).arg(dir).output(),
            false => Ok(made),
        });
        match mounted {
            Ok(output) if output.status.success() => {
                // A node does not expect this entry in its data directory.
                std::fs::remove_dir(dir.join("lost+found")).expect("it is empty");
                Some(disk)
            }
            Ok(output) => {
                super::skipped("a file system that can be frozen", String::from_utf8_lossy(&output.stderr).trim())
            }
            Err(error) => super::skipped("a file system that can be frozen", &error.to_string()),
        }
    }

    /// Freezes the file system before returning. A child process thaws it after `seconds`, even if the test has ended.
    pub fn stand_still(&self, seconds: f64) -> Child {
        self.freeze_during(&format!("sleep {seconds}"))
    }

    /// Freezes the file system until the returned process is waited for or dropped, or the test has ended.
    pub fn freeze(&self) -> Child {
        self.freeze_during("cat")
    }

    fn freeze_during(&self, command: &str) -> Child {
        const SCRIPT: &str = r#"trap "" PIPE INT TERM; fsfreeze --freeze "$0" && echo; $1; fsfreeze --unfreeze "$0""#;
        let mut freezer = Command::new("sh");
        freezer.args(["-c", SCRIPT]).arg(&self.dir).arg(command).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut freezer = freezer.spawn().expect("a shell");
        let frozen = freezer.stdout.as_mut().map(|output| output.read_exact(&mut [0]));
        assert!(matches!(frozen, Some(Ok(()))), "{} cannot be frozen", self.dir.display());
        freezer
    }
}

impl Drop for StillDisk {
    fn drop(&mut self) {
        // Thaw the file system first. That is impossible after the unmount, and the node could then never exit.
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.dir).stderr(Stdio::null()).status();
        // The node may still be running. The mount and the loop device disappear when its last file is closed.
        let _ = Command::new("umount").arg("--lazy").arg(&self.dir).status();
        let _ = std::fs::remove_file(&self.image);
    }
}

/// Unmounts the file systems that killed test processes have left behind.
fn remove_leftovers() {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(device), Some(dir)) = (words.next(), words.next()) else { continue };
        let Some(name) = device.strip_prefix("/dev/").filter(|name| name.starts_with("loop")) else { continue };
        let image = std::fs::read_to_string(Path::new("/sys/block").join(name).join("loop/backing_file"));
        let image = image.unwrap_or_default();
        // The kernel appends " (deleted)" to the name of a deleted file.
        let pid = image.split_once("dydisk-").and_then(|(_, rest)| rest.split_whitespace().next());
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            let _ = Command::new("umount").args(["--lazy", dir]).status();
        }
    }
}
