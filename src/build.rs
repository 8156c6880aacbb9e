//! The build script. It finds the Git commit that `dynamis-server --version` prints.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=DYNAMIS_COMMIT");
    // A build without the repository, such as the container image, passes the commit in the environment.
    let given = std::env::var("DYNAMIS_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(checked_out_commit).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=DYNAMIS_COMMIT={commit}");
}

fn checked_out_commit() -> Option<String> {
    // Without this check, a copy of the sources inside another repository would report that repository's commit.
    if !Path::new(".git").exists() {
        return None;
    }
    let head = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &head] {
        // Cargo would run this script on every build if it were told to watch a file that does not exist.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
