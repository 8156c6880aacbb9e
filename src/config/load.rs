//! Loads the configuration: applies the defaults, the file and the flags in that order, then checks for contradictions.
//!
//! The name of the file decides its syntax: Redis's if it ends in `.conf`, and otherwise TOML.

use super::directives::{self, FromRedis};
use super::flags::{self, Flags};
use super::redis_conf::{self, Directive, Files};
use super::rewrite::rewritten;
use super::{Config, ConfigError, DevCluster, check, file, secret_files, text};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// What the command line asks for.
#[derive(Clone, Debug, PartialEq)]
pub enum Asked {
    /// Print this text and exit, for `--help` and `--version`.
    Print(String),
    /// Run with this configuration.
    Run(Box<Loaded>),
}

/// A configuration that is complete and free of contradictions, and where it came from.
#[derive(Clone, PartialEq)]
pub struct Loaded {
    pub config: Config,
    /// `--dev-cluster N`: start these nodes on this machine.
    pub dev_cluster: Option<DevCluster>,
    /// `--watch host:port`: start nothing, and show how that node's cluster changes.
    pub watch: Option<String>,
    /// The file that was read; `INFO` names it.
    pub file: Option<PathBuf>,
    /// The settings that the file or a flag names.
    pub given: BTreeSet<String>,
    /// The names and values of the flags, which are passed on to the nodes of a development cluster.
    pub overrides: Vec<(String, String)>,
    /// The results of a `redis.conf` and of Redis's flags, other than settings.
    pub redis: FromRedis,
}

impl std::fmt::Debug for Loaded {
    /// Prints only the names of the flags: a value may be a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let flags: Vec<_> = self.overrides.iter().map(|(name, _)| name).collect();
        let Loaded { config, dev_cluster, file, .. } = self;
        write!(f, "Loaded {{ {config:?}, dev_cluster: {dev_cluster:?}, file: {file:?}, flags: {flags:?} }}")
    }
}

/// Reads the command line (with the program's name first, as the system gives it) and the file it names.
/// `check_user` is given each `user` directive of a `redis.conf`, so that its problems are reported with the others.
pub fn load(
    args: impl Iterator<Item = OsString>,
    check_user: fn(&str) -> Result<(), String>,
) -> Result<Asked, ConfigError> {
    let (file, dev_cluster, watch, overrides) = match flags::parse(args)? {
        Flags::Print(text) => return Ok(Asked::Print(text)),
        Flags::Run { file, dev_cluster, watch, overrides } => (file, dev_cluster, watch, overrides),
    };
    let text = file.as_deref().map(read).transpose()?.unwrap_or_default();
    let (path, mut redis) = (file.as_deref().unwrap_or(Path::new("")), FromRedis::default());
    let (mut config, mut given) = if is_redis_conf(path) {
        let (mut config, parsed) = (Config::default(), redis_conf::parse(path, &text, &Disk));
        redis.problems = parsed.problems;
        let given = redis.apply_file(&mut config, &parsed.directives);
        for Directive { place, value, .. } in parsed.directives.iter().filter(|directive| directive.name == "user") {
            redis.problems.extend(check_user(value).err().map(|why| format!("{place}: user: {why}")));
        }
        (config, given)
    } else {
        (file::parse(&text).map_err(|error| error.in_file(path))?, file::keys(&text))
    };
    given.extend(overrides.iter().map(|(name, _)| if name == "availability-zone" { "zone" } else { name }.to_owned()));
    for (name, value) in overrides.iter().cloned() {
        redis.places.remove(&name);
        match super::setting(&name) {
            Some(_) => config.set(&name, directives::equivalent(&name, &value))?,
            None => redis.apply(&mut config, &Directive { place: "on the command line".to_owned(), name, value }),
        }
    }
    given.append(&mut redis.module_settings);
    redis.finish(&config)?;
    if let Some(maxdisk) = config.implied_maxdisk() {
        config.maxdisk = maxdisk;
        given.remove("maxdisk");
    }
    if redis.was_standalone() && !given.contains("slot-map-on-port") {
        config.slot_map_on_port = false;
    }
    secret_files::apply(&mut config)?;
    config.check().map_err(|error| redis.locate(error))?;
    let dev_cluster = dev_cluster.map(|counts| DevCluster::new(&counts, &overrides)).transpose()?;
    Ok(Asked::Run(Box::new(Loaded { config, dev_cluster, watch, file, given, overrides, redis })))
}

fn is_redis_conf(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("conf"))
}

/// The files that a `redis.conf` includes.
struct Disk;

impl Files for Disk {
    fn read(&self, path: &Path) -> Result<String, String> {
        read(path).map_err(|error| error.to_string())
    }

    fn list(&self, folder: &Path) -> Vec<OsString> {
        fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name()).collect()
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    text::read(path).map_err(|why| ConfigError::Unreadable { path: path.to_path_buf(), why })
}

/// Reads a password file as a node reads `requirepass-file`. The result is empty if the file has no password.
pub fn password(path: &Path) -> Result<String, String> {
    let password = secret_files::read(path)?;
    match check::flaw_of_secret(&password) {
        Some(flaw) => Err(format!("the password {flaw}; remove that")),
        None => Ok(password),
    }
}

/// Writes the running settings to the file (see [`rewritten`]). The file is replaced atomically and durably, and keeps
/// its permissions, except that all other users lose theirs, because it may now hold passwords. This function blocks.
pub fn store(path: &Path, running: &Config) -> Result<(), ConfigError> {
    if is_redis_conf(path) {
        let why = "this is a redis.conf, which Dynamis does not change; convert it with \
                   `dynamis-server convert-config`, and start the node with the result";
        return Err(ConfigError::Other(why.to_owned()).in_file(path));
    }
    if running.implied_maxdisk().is_some() {
        let why = "with this maxmemory-policy and maxmemory in its file, the node would start to evict keys after a \
                   restart; nothing was written; set maxdisk, or maxmemory-policy noeviction, first";
        return Err(ConfigError::Other(why.to_owned()));
    }
    secret_files::check_saved(running)?;
    let old = read(path)?;
    let new = rewritten(&old, running).map_err(|error| error.in_file(path))?;
    if new == old {
        return Ok(());
    }
    replace(path, &new).map_err(|why| {
        let path = path.display();
        ConfigError::Other(format!("the configuration file {path} cannot be written: {why}; the file is unchanged"))
    })
}

fn replace(path: &Path, text: &str) -> std::io::Result<()> {
    static REWRITES: AtomicU64 = AtomicU64::new(0);
    // Replace the target of a symbolic link, not the link itself.
    let path = path.canonicalize()?;
    let dir = path.parent().unwrap_or(Path::new("/"));
    let number = REWRITES.fetch_add(1, Ordering::Relaxed);
    let temporary = dir.join(format!(".dynamis-rewrite-{}-{number}.tmp", std::process::id()));
    let written = (|| {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.set_permissions(fs::Permissions::from_mode(fs::metadata(&path)?.permissions().mode() & 0o770))?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    })();
    if written.is_err() {
        // Cleanup is best effort, because the original error is the one to report.
        let _ = fs::remove_file(&temporary);
    }
    written?;
    fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::{Asked, DevCluster, Loaded, load};
    use crate::config::text::FILE_BYTES_MAX;
    use std::io::Write;

    fn run(args: &[&str]) -> Result<Loaded, String> {
        match load(std::iter::once("dynamis-server").chain(args.iter().copied()).map(Into::into), |_| Ok(())) {
            Ok(Asked::Run(loaded)) => Ok(*loaded),
            Ok(Asked::Print(text)) => Err(text),
            Err(error) => Err(error.to_string()),
        }
    }

    fn written(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    #[test]
    fn flags_override_the_file_and_the_file_the_defaults() {
        let file = written("port = 7001\nr = 4");
        let path = file.path().to_str().unwrap();
        let loaded = run(&[path, "--r", "3", "--w", "1", "--dev-cluster", "2"]).unwrap();
        let config = &loaded.config;
        assert_eq!((config.port, config.n, config.r, config.w), (7001, 3, 3, 1));
        assert_eq!(
            (loaded.dev_cluster, loaded.file.as_deref()),
            (Some(DevCluster { nodes: 2, region_sizes: [0; 3], first_port: 7001 }), Some(file.path()))
        );
        assert_eq!(loaded.overrides, [("r", "3"), ("w", "1")].map(|(name, text)| (name.to_string(), text.to_string())));
        assert!(run(&[path]).unwrap_err().starts_with("r (4) must not exceed n (3)"));
    }

    #[test]
    fn errors_name_the_unusable_file() {
        let file = written("prot = 1");
        let path = file.path().to_str().unwrap();
        assert_eq!(run(&[path]).unwrap_err(), format!("{path}: there is no key prot; the nearest known one is port"));
        assert!(
            run(&["/nowhere/at/all.toml"])
                .unwrap_err()
                .starts_with("the configuration file /nowhere/at/all.toml cannot be read: ")
        );
        let long = written(&"#\n".repeat(FILE_BYTES_MAX as usize));
        assert!(run(&[long.path().to_str().unwrap()]).unwrap_err().ends_with("it is longer than 1048576 bytes"));
        let ignored = run(&["--dev-cluster", "3", "--cluster-view-port", "0"]).unwrap_err();
        assert!(ignored.starts_with("--cluster-view-port cannot be given with --dev-cluster"), "{ignored}");
        assert!(run(&["--port", "x"]).unwrap_err().starts_with("port cannot be \"x\""));
    }

    #[test]
    fn only_a_configured_cache_gets_a_default_maxdisk() {
        let maxdisk = |flags: &str| run(&flags.split(' ').collect::<Vec<_>>()).unwrap().config.maxdisk;
        assert_eq!(maxdisk("--maxmemory 1gb"), 0);
        assert_eq!(maxdisk("--maxmemory-policy allkeys-lru"), 0);
        assert_eq!(maxdisk("--maxmemory 1gb --maxmemory-policy allkeys-lru"), 4 << 30);
        assert_eq!(maxdisk("--maxmemory 1gb --maxmemory-policy allkeys-lru --maxdisk 1gb"), 1 << 30);
    }

    #[test]
    fn secrets_are_not_printed() {
        let loaded = run(&["--requirepass", "open-sesame"]).unwrap();
        assert_eq!(loaded.config.requirepass, "open-sesame");
        assert!(!format!("{loaded:?}").contains("sesame"));
        let refused = run(&["--cluster-secret", &"sesame".repeat(100)]).unwrap_err();
        assert_eq!(refused, "cluster-secret cannot be \"(hidden)\": argument must be any text of at most 512 bytes");
    }

    #[test]
    fn rewrite_preserves_comments_permissions_and_symlinks() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("node.toml"), dir.path().join("link.toml"));
        std::fs::write(&path, "# note\ntimeout = 1\n").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let running = crate::config::Config { timeout: 9, ..crate::config::Config::default() };
        super::store(&link, &running).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "# note\ntimeout = 9\n");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "nothing else is left");
        std::fs::write(&path, "prot = 1").unwrap();
        assert!(super::store(&path, &running).unwrap_err().to_string().contains("nearest known one is port"));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "prot = 1");
    }
}
