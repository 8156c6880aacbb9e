//! Tests that only the server's user can read a node's files.

use crate::harness::cluster::Cluster;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A directory and everything below it.
fn tree(top: &Path) -> Vec<PathBuf> {
    let below = fs::read_dir(top).into_iter().flatten().flat_map(|entry| tree(&entry.unwrap().path()));
    std::iter::once(top.to_owned()).chain(below).collect()
}

/// The paths at or below `top` to which other users have any access.
fn shared(top: &Path) -> Vec<PathBuf> {
    tree(top).into_iter().filter(|path| fs::metadata(path).unwrap().permissions().mode() & 0o077 != 0).collect()
}

fn share(top: &Path) {
    for path in tree(top) {
        fs::set_permissions(&path, Permissions::from_mode(if path.is_dir() { 0o755 } else { 0o644 })).unwrap();
    }
}

#[test]
fn new_and_existing_files_are_private_but_those_of_the_operator_are_left_alone() {
    let mut cluster = Cluster::single(&[]);
    let node = &mut cluster.nodes[0];
    node.connect().done("SET card 4000");
    node.connect().done("ACL SETUSER app on >sesame");
    assert!(node.sigterm().success());
    assert_eq!(shared(&node.dir), [""; 0].map(PathBuf::from));

    share(&node.dir);
    node.restart();
    assert!(node.sigterm().success());
    assert_eq!(shared(&node.dir), [""; 0].map(PathBuf::from));

    let notes = node.dir.join("notes");
    fs::write(&notes, "for the whole team").unwrap();
    share(&node.dir);
    node.restart();
    assert!(node.sigterm().success());
    assert_eq!(shared(&node.dir), [node.dir.clone(), notes]);
}

#[test]
fn a_rewritten_file_hides_its_password_and_keeps_the_thread_count_automatic() {
    let mut cluster = Cluster::prepared(1, &[], None);
    let node = &mut cluster.nodes[0];
    let file = node.dir.with_extension("toml");
    fs::write(&file, "io-threads = 0\n").unwrap();
    share(&file);
    node.file = Some(file.clone());
    node.restart();
    let mut client = node.connect();
    client.done("CONFIG SET requirepass sesame");
    client.done("CONFIG REWRITE");
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("sesame") && text.contains("io-threads = 0\n"), "{text}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o007, 0);
}
