//! Simulates small, full, slow and failing disks.
//!
//! A [`SmallDisk`] is a separate in-memory file system (tmpfs), and requires root. A [`BadDisk`] is a library preloaded
//! into one node's process (`LD_PRELOAD`) that makes its fsyncs slow or fail, and tracks which data a real disk would
//! have persisted; it requires a C compiler. If a requirement is missing, the constructor prints a warning and returns
//! `None`.

pub mod calls;
mod memory;

pub use memory::Gone;

use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The C source of the library behind [`BadDisk`].
const SOURCE: &str = include_str!("disk.c");

/// A file system of a few mebibytes, mounted on a directory until it is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    dir: PathBuf,
}

impl SmallDisk {
    /// Creates a directory and mounts the file system on it. Returns `None` if the system forbids that.
    pub fn mount(dir: &Path, mebibytes: u64) -> Option<SmallDisk> {
        remove_leftovers();
        std::fs::create_dir_all(dir).expect("a directory for the test");
        let name = format!("dydisk-{}", std::process::id());
        let size = format!("size={mebibytes}m");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &size, &name]).arg(dir).output();
        match mount {
            Ok(output) if output.status.success() => Some(SmallDisk { dir: dir.to_path_buf() }),
            Ok(output) => super::skipped("a small or faulty disk", String::from_utf8_lossy(&output.stderr).trim()),
            Err(error) => super::skipped("a small or faulty disk", &error.to_string()),
        }
    }

    /// Free bytes.
    pub fn free_bytes(&self) -> u64 {
        let status = rustix::fs::statvfs(&self.dir).expect("statvfs succeeds");
        status.f_bavail * status.f_frsize
    }

    /// Grows a filler file until at most `free_bytes` are free.
    pub fn fill_up_to(&self, free_bytes: u64) {
        let mut filler =
            std::fs::File::options().create(true).append(true).open(self.filler()).expect("the filler opens");
        let page = [7; 4096];
        while self.free_bytes() > free_bytes && filler.write_all(&page).is_ok() {}
    }

    /// Deletes the filler file.
    pub fn clear(&self) {
        std::fs::remove_file(self.filler()).expect("the filler can be removed");
    }

    fn filler(&self) -> PathBuf {
        self.dir.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The node may still be running. A lazy unmount completes when its last file is closed.
        let _ = Command::new("umount").arg("--lazy").arg(&self.dir).status();
    }
}

/// Unmounts the file systems that killed test processes have left behind.
fn remove_leftovers() {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(name), Some(dir)) = (words.next(), words.next()) else { continue };
        let pid = name.strip_prefix("dydisk-").filter(|pid| !Path::new("/proc").join(pid).exists());
        if pid.is_some() {
            let _ = Command::new("umount").args(["--lazy", dir]).status();
        }
    }
}

/// A disk whose fsyncs can be made slow or made to fail.
#[derive(Debug)]
pub struct BadDisk {
    library: PathBuf,
    orders: PathBuf,
    _home: TempDir,
}

impl BadDisk {
    /// Creates a disk that works normally at first. Returns `None` if there is no C compiler.
    pub fn new() -> Option<BadDisk> {
        let (home, library) = compile(SOURCE)?;
        Some(BadDisk { library, orders: home.path().join("orders"), _home: home })
    }

    /// The environment variables that make a node use this disk.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: &Path| path.to_str().expect("a path in UTF-8").to_owned();
        vec![("LD_PRELOAD".into(), text(&self.library)), ("DYNAMIS_TEST_DISK".into(), text(&self.orders))]
    }

    /// Makes every later fsync fail.
    pub fn fail(&self) {
        self.order("fail");
    }

    /// Sets the duration of every later fsync.
    pub fn slow(&self, milliseconds: u64) {
        self.order(&format!("slow {milliseconds}"));
    }

    /// Makes fsyncs work normally again.
    pub fn mend(&self) {
        self.order("well");
    }

    /// Undoes the writes in a directory that a real disk would have lost, and returns their size in bytes. The node
    /// must not be running.
    pub fn lose(&self, dir: &Path, gone: Gone) -> u64 {
        memory::lose(&self.orders.with_extension("told"), dir, gone)
    }

    /// Loses everything that was not fsynced, and makes the node find at its next start that its machine has rebooted.
    pub fn cut_power(&self, dir: &Path) {
        self.cut_power_losing(dir, Gone::Unsynced);
    }

    /// Like [`BadDisk::cut_power`], but loses only these writes.
    pub fn cut_power_losing(&self, dir: &Path, gone: Gone) {
        self.lose(dir, gone);
        let boot_id = format!("{:?}", std::time::SystemTime::now());
        std::fs::write(self.orders.with_extension("boot"), boot_id).expect("the boot ID can be written");
    }

    fn order(&self, order: &str) {
        let new = self.orders.with_extension("new");
        std::fs::write(&new, order).and_then(|()| std::fs::rename(&new, &self.orders)).expect("the mode can be set");
    }
}

/// Compiles C source into a library in a new temporary directory; `None` where there is no C compiler.
fn compile(source: &str) -> Option<(TempDir, PathBuf)> {
    let home = tempfile::Builder::new().prefix("dynamis-test-").tempdir().expect("a directory for the test");
    let (file, library) = (home.path().join("disk.c"), home.path().join("disk.so"));
    std::fs::write(&file, source).expect("the source can be written");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&file);
    match compiler.output() {
        Ok(output) if output.status.success() => Some((home, library)),
        Ok(output) => super::skipped("a small or faulty disk", String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) => super::skipped("a small or faulty disk", &error.to_string()),
    }
}

/// The length of a file without the zeros that a log keeps ahead of its end.
pub fn written_bytes(path: &Path) -> std::io::Result<u64> {
    let file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(1 << 20);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    let blank = tail.rchunks(512).take_while(|chunk| **chunk == [0; 512]).count() * 512;
    let last = tail[..tail.len() - blank].iter().rposition(|byte| *byte != 0);
    Ok(start + last.map_or(0, |at| at as u64 + 1))
}
