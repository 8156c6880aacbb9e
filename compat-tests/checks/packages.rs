//! Checks what a release is installed from.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

fn output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_chart_and_the_changelog_have_this_version() {
    let (version, chart) = (env!("CARGO_PKG_VERSION"), include_str!("../../config/helm/Chart.yaml"));
    assert!(chart.contains(&format!("\nversion: {version}\nappVersion: {version}\n")), "update Chart.yaml");
    let heading = format!("\n## {}\n", version.strip_suffix(".0").unwrap_or(version));
    assert!(include_str!("../../docs/changelog.md").contains(&heading), "update docs/changelog.md");
}

/// `cargo install --git URL` works without a package name only if exactly one package in the repository has binaries.
#[test]
fn cargo_install_finds_one_package_with_binaries() {
    let manifests = output("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*Cargo.toml"]);
    // Cargo does not search hidden directories.
    let is_searched = |manifest: &&str| Path::new(manifest).iter().all(|part| !part.to_string_lossy().starts_with('.'));
    let has_binaries = |manifest: &&str| {
        let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1", "--manifest-path", manifest];
        output(env!("CARGO"), &arguments).contains(r#""kind":["bin"]"#)
    };
    let with_binaries: Vec<&str> = manifests.lines().filter(is_searched).filter(has_binaries).collect();
    assert_eq!(with_binaries, ["Cargo.toml"], "make the other programs examples, or hide their package's directory");
}

/// A development dependency that adds a feature to another package makes `cargo test` compile the server again.
#[test]
fn the_tests_reuse_the_dependencies_of_the_server() {
    let tree = |edges| {
        output(env!("CARGO"), &["tree", "--offline", "--no-dedupe", "--prefix=none", "--format={p} {f}", edges])
    };
    let (server, tests) = (tree("--edges=normal,build"), tree("--edges=normal,build,dev"));
    let tests: BTreeSet<&str> = tests.lines().collect();
    let rebuilt: BTreeSet<&str> = server.lines().filter(|package| !tests.contains(package)).collect();
    assert!(rebuilt.is_empty(), "give these the features that they have in the tests: {rebuilt:?}");
}
