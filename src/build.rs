//! The build script. It tells the server its Git commit and how it was built, and fixes Lua's string hash.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// A package with no other purpose than to make Cargo say where Lua's source is. Asking about Dynamis itself would
/// require all its development dependencies.
const LUA_LOCATOR: &str = r#"
package = { name = "lua-locator", edition = "2024" }
lib.path = "unused.rs"
dependencies.lua-src = "=551.1.1"
[workspace]
"#;

fn main() {
    if let Err(error) = hash_whole_strings_in_lua() {
        println!("cargo::error=could not patch Lua, whose scripts would be slow on long, similar strings: {error:?}");
    }
    println!("cargo::rerun-if-env-changed=DYNAMIS_COMMIT");
    // A build without the repository, such as the container image, passes the commit in the environment.
    let given = env::var("DYNAMIS_COMMIT").ok().filter(|commit| !commit.is_empty());
    // A new commit recompiles the whole library, so only the builds that are installed or measured look it up.
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = given.or_else(|| is_release.then(checked_out_commit)?).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=DYNAMIS_COMMIT={commit}");
    // Cargo does not reveal the name of a custom profile.
    let is_quick = !is_release && env::var("OPT_LEVEL").is_ok_and(|level| level != "0");
    if !is_release {
        println!("cargo::rustc-env=DYNAMIS_SLOW_BUILD=yes");
    }
    println!("cargo::rustc-env=DYNAMIS_BUILD={}", describe_build(is_release, is_quick));
}

/// The second line of `--version`.
fn describe_build(is_release: bool, is_quick: bool) -> String {
    let variable = |name| env::var(name).unwrap_or_default();
    let kind = match is_release {
        true if variable("CARGO_ENCODED_RUSTFLAGS").contains("profile-use") => "profile-guided release",
        true => "release",
        false if is_quick => "quick",
        false => "debug",
    };
    let compiler = output_of(&variable("RUSTC"), &["--version"]).unwrap_or_else(|| "rustc".to_owned());
    let features = variable("CARGO_CFG_FEATURE");
    let features = Vec::from_iter(features.split(',').filter(|name| !["", "default"].contains(name)));
    let features = if features.is_empty() { "none".to_owned() } else { features.join(", ") };
    format!("{kind} build for {} by {compiler}; features: {features}", variable("TARGET"))
}

/// Lua 5.1 hashes only 32 bytes of a string, so long, similar strings collide, and creating them takes quadratic time.
/// This compiles a copy of `lstring.c` that hashes every byte, as Redis does. The copy defines all the symbols of the
/// original, so the linker never takes the original from mlua's archive.
fn hash_whole_strings_in_lua() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let lua = lua_source(&out)?;
    let original = fs::read_to_string(lua.join("lstring.c"))?;
    let (before, after) = original.split_once("step = (l>>5)+1;").ok_or("lstring.c has changed")?;
    let patched = out.join("lstring.c");
    fs::write(&patched, format!("{before}step = 1;{after}"))?;
    let mut build = cc::Build::new();
    build.file(patched).include(lua).opt_level(2).warnings(false).link_lib_modifier("+whole-archive");
    Ok(build.try_compile("lua_strings")?)
}

fn lua_source(out: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let manifest = out.join("Cargo.toml");
    fs::write(&manifest, LUA_LOCATOR)?;
    let arguments = ["metadata", "--offline", "--format-version=1", "--manifest-path"];
    let output = Command::new(env::var("CARGO")?).args(arguments).arg(manifest).output()?;
    let metadata = String::from_utf8(output.stdout)?;
    let packages = metadata.split('"').filter_map(|text| text.strip_suffix("Cargo.toml"));
    let source = packages.map(|package| Path::new(package).join("lua-5.1.5")).find(|source| source.is_dir());
    source.ok_or_else(|| format!("lua-src was not found: {}", String::from_utf8_lossy(&output.stderr)).into())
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
    output_of("git", arguments)
}

fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
